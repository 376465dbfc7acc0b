//! Tests of the holder's time slices and releases.

use super::*;
use cluster::{Epoch, Incarnation};

#[test]
fn wanted_inodes_are_never_forgotten() {
    let master = NodeId(1);
    let wanted = ObjectId::Inode(7);
    let other = ObjectId::Inode(8);
    let membership = Membership {
        epoch: Epoch(1),
        up: [(master, Incarnation(1))].into(),
    };
    let mut holder = Holder::new(10);
    let mut memberships = Memberships::default();
    let mut out = Out::default();

    memberships.push(membership.clone());
    holder.epoch(&membership, &memberships, &mut out);
    holder.reassert(&mut out);
    holder.ask_ahead(&[(wanted, Mode::Shared)], &mut out);
    out = Out::default();
    for object in [wanted, other] {
        holder.receive(master, Msg::Forgotten { object }, &mut out);
    }
    assert_eq!(out.events, [Event::Forgotten { object: other }]);
}

#[test]
fn tokens_asked_ahead_need_no_wait() {
    let master = NodeId(1);
    let wants: Vec<_> = (7..9)
        .map(|index| (ObjectId::Inode(index), Mode::Shared))
        .collect();
    let membership = Membership {
        epoch: Epoch(1),
        up: [(master, Incarnation(1))].into(),
    };
    let mut memberships = Memberships::default();

    memberships.push(membership.clone());
    let mut holder = Holder::new(10);
    let mut out = Out::default();
    holder.epoch(&membership, &memberships, &mut out);
    holder.reassert(&mut out);
    out = Out::default();
    holder.ask_ahead(&wants, &mut out);
    holder.ask_ahead(&wants, &mut out);
    assert_eq!(out.sends.len(), 2, "one request for each");

    for (object, mode) in &wants {
        let grant = Msg::Grant {
            object: *object,
            mode: *mode,
            seq: 1,
            open_elsewhere: false,
            busy: Vec::new(),
        };
        holder.receive(master, grant, &mut out);
        holder.check_invariants();
    }

    assert!(holder.try_acquire(&wants));
    let granted = wants.iter().map(|(object, _)| Event::Granted {
        object: *object,
        missed: None,
    });
    assert_eq!(std::mem::take(&mut out.events), Vec::from_iter(granted));

    // The holder releases an idle token as soon as another node wants it.
    for (object, mode) in &wants {
        holder.done(0, *object, *mode, &mut out);
    }

    holder.receive(
        master,
        Msg::Revoke {
            object: wants[0].0,
            seq: 1,
            keep: None,
        },
        &mut out,
    );

    assert_eq!(
        out.events,
        [Event::Revoke {
            object: wants[0].0,
            keep: None,
            generation: 0
        }]
    );
}

#[test]
fn a_stricter_revoke_needs_a_second_flush() {
    let object = ObjectId::Task(1, 1);
    let master = NodeId(1);
    let mut holder = Holder::new(10);
    let mut memberships = Memberships::default();
    let mut enter = |holder: &mut Holder, epoch| {
        let membership = Membership {
            epoch: Epoch(epoch),
            up: [(master, Incarnation(epoch))].into(),
        };
        memberships.push(membership.clone());
        let mut out = Out::default();
        holder.epoch(&membership, &memberships, &mut out);
        holder.reassert(&mut out);
    };

    let receive = |holder: &mut Holder, msg| {
        let mut out = Out::default();
        holder.receive(master, msg, &mut out);
        holder.check_invariants();
        out.events
    };
    enter(&mut holder, 1);

    let grant = Msg::Grant {
        object,
        mode: Mode::Exclusive,
        seq: 7,
        open_elsewhere: false,
        busy: Vec::new(),
    };
    assert_eq!(receive(&mut holder, grant), []);

    let event = |keep| {
        [Event::Revoke {
            object,
            keep,
            generation: 0,
        }]
    };
    let shared = Some(Mode::Shared);
    assert_eq!(
        receive(
            &mut holder,
            Msg::Revoke {
                object,
                seq: 7,
                keep: shared
            }
        ),
        event(shared)
    );

    enter(&mut holder, 2);
    assert_eq!(
        receive(
            &mut holder,
            Msg::Revoke {
                object,
                seq: 7,
                keep: None
            }
        ),
        [],
        "the shell is still flushing"
    );

    let mut out = Out::default();
    holder.flushed(0, object, Vec::new(), &mut out);
    assert!(out.events == event(None) && out.sends.is_empty(), "{out:?}");
    holder.flushed(0, object, Vec::new(), &mut out);

    let released = |msg: &Msg| {
        matches!(
            msg,
            Msg::Release {
                seq: 7,
                keep: None,
                ..
            }
        )
    };
    assert!(
        out.sends.len() == 1 && released(&out.sends[0].1) && holder.held(object).is_none(),
        "{out:?}"
    );
}

const MASTER: NodeId = NodeId(1);
const FILE: ObjectId = ObjectId::Inode(7);

/// A holder whose first operation has just got its token, and has ended.
fn after_first_use(mode: Mode) -> Holder {
    let membership = Membership {
        epoch: Epoch(1),
        up: [(MASTER, Incarnation(1))].into(),
    };
    let mut holder = Holder::new(10);
    let mut memberships = Memberships::default();
    let mut out = Out::default();
    memberships.push(membership.clone());
    holder.epoch(&membership, &memberships, &mut out);
    holder.reassert(&mut out);
    holder.enable_time_slices(SliceTimes::default());
    holder.wait(FILE, mode, &mut out);
    holder.receive(
        MASTER,
        Msg::Grant {
            object: FILE,
            mode,
            seq: 1,
            open_elsewhere: false,
            busy: Vec::new(),
        },
        &mut out,
    );

    holder.writes(FILE, true);
    holder.done(0, FILE, mode, &mut out);
    holder
}

/// Counts the operations that a node runs after these messages, one in 0.1 ms.
fn operations_in_slice(mode: Mode, messages: &[Msg]) -> usize {
    let mut holder = after_first_use(mode);
    let mut out = Out::default();
    for msg in messages {
        holder.receive(MASTER, msg.clone(), &mut out);
    }

    let runs = |tenths: &u64| {
        holder.pass_time(Instant(tenths * 100_000));
        holder
            .try_acquire(&[(FILE, mode)])
            .then(|| holder.done(0, FILE, mode, &mut out))
            .is_some()
    };
    (1..1000).take_while(runs).count()
}

#[test]
fn busy_slices_end_sooner_for_a_reader() {
    let revoke = Msg::Revoke {
        object: FILE,
        seq: 1,
        keep: None,
    };
    let reader = Msg::ReaderWaits {
        object: FILE,
        seq: 1,
    };
    assert_eq!(
        operations_in_slice(Mode::Shared, std::slice::from_ref(&revoke)),
        30
    );
    assert_eq!(
        operations_in_slice(Mode::Exclusive, std::slice::from_ref(&revoke)),
        80
    );
    assert_eq!(operations_in_slice(Mode::Exclusive, &[revoke, reader]), 30);
}

#[test]
fn writers_keep_slices_for_later_tokens() {
    let earlier = ObjectId::Inode(6);
    let later = ObjectId::Inode(8);
    let ms = |ms: u64| Instant(ms * 1_000_000);

    // The columns: the mode of the time slice, the awaited token, when that comes, and when the
    // slice ends.
    let cases = [
        (Mode::Exclusive, later, Some(ms(2)), Instant(2_200_000)),
        (Mode::Exclusive, later, None, ms(8)),
        (Mode::Exclusive, earlier, None, Instant(200_000)),
        (Mode::Shared, later, None, Instant(200_000)),
    ];
    for (mode, object, granted, end) in cases {
        let mut holder = after_first_use(mode);
        let mut out = Out::default();
        holder.wait(object, mode, &mut out);
        holder.receive(
            MASTER,
            Msg::Revoke {
                object: FILE,
                seq: 1,
                keep: None,
            },
            &mut out,
        );

        if let Some(now) = granted {
            holder.pass_time(now);
            holder.receive(
                MASTER,
                Msg::Grant {
                    object,
                    mode,
                    seq: 2,
                    open_elsewhere: false,
                    busy: Vec::new(),
                },
                &mut out,
            );
        }

        assert_eq!(
            out.events.last(),
            Some(&Event::TimeSlice {
                object: FILE,
                until: end
            })
        );

        holder.check_time_slice(FILE, end, &mut out);
        assert_eq!(
            out.events.last(),
            Some(&Event::Revoke {
                object: FILE,
                keep: None,
                generation: 0
            })
        );
    }
}

#[test]
fn only_one_slow_operation_prolongs_a_slice() {
    let mut holder = after_first_use(Mode::Exclusive);
    let mut out = Out::default();
    holder.receive(
        MASTER,
        Msg::Revoke {
            object: FILE,
            seq: 1,
            keep: None,
        },
        &mut out,
    );

    let runs = |tens: &u64| {
        let is_admitted = holder.try_acquire(&[(FILE, Mode::Exclusive)]);
        holder.pass_time(Instant(tens * 10_000_000));
        is_admitted
            .then(|| holder.done(0, FILE, Mode::Exclusive, &mut out))
            .is_some()
    };
    assert_eq!((1..10).take_while(runs).count(), 2);
}

#[test]
fn only_readers_get_a_changed_token_whole() {
    for (has_reader, keep) in [(true, None), (false, Some(Mode::Shared))] {
        let mut holder = after_first_use(Mode::Exclusive);
        let mut out = Out::default();
        if has_reader {
            holder.receive(
                MASTER,
                Msg::ReaderWaits {
                    object: FILE,
                    seq: 1,
                },
                &mut out,
            );
        }

        holder.receive(
            MASTER,
            Msg::Revoke {
                object: FILE,
                seq: 1,
                keep: Some(Mode::Shared),
            },
            &mut out,
        );

        let until = Instant(200_000);
        holder.check_time_slice(FILE, until, &mut out);
        assert_eq!(
            out.events,
            [
                Event::TimeSlice {
                    object: FILE,
                    until
                },
                Event::Revoke {
                    object: FILE,
                    keep,
                    generation: 0
                }
            ]
        );

        holder.flushed(0, FILE, Vec::new(), &mut out);
        assert_eq!(
            (
                matches!(out.sends[..], [.., (_, Msg::Yield { .. })]),
                holder.held(FILE)
            ),
            (has_reader, keep)
        );
    }
}

/// Gives a holder the unused tokens of new inodes.
fn adopt_all(holder: &mut Holder, objects: &[ObjectId]) -> Vec<Event> {
    let mut out = Out::default();
    for object in objects {
        holder.adopt(*object, &mut out);
        holder.done(0, *object, Mode::Exclusive, &mut out);
    }
    out.events
}

#[test]
fn the_longest_unused_token_makes_space() {
    let [used, unused, new] = [1, 2, 3].map(ObjectId::Inode);
    let mut holder = Holder::new(2);
    adopt_all(&mut holder, &[used, unused]);
    assert!(holder.try_acquire(&[(used, Mode::Shared)]));
    assert_eq!(adopt_all(&mut holder, &[new]), []);

    let mut out = Out::default();
    holder.done(0, used, Mode::Shared, &mut out);
    assert!(matches!(out.events[..], [Event::Revoke { object, .. }] if object == unused));
    holder.check_invariants();
}

#[test]
fn a_refused_operation_keeps_no_token() {
    let [before, held, after] = [1, 2, 3].map(|number| (ObjectId::Inode(number), Mode::Exclusive));
    let mut holder = Holder::new(10);
    adopt_all(&mut holder, &[held.0]);
    assert!(!holder.try_acquire(&[before, held]));
    assert!(!holder.try_acquire(&[held, after]));
    assert!(holder.try_acquire(&[held]));
}

#[test]
fn a_close_learns_of_possible_changes() {
    let object = ObjectId::Inode(1);
    let close_after = |meanwhile: &dyn Fn(&mut Holder)| {
        let mut holder = Holder::new(10);
        adopt_all(&mut holder, &[object]);
        assert!(holder.try_open(object));
        meanwhile(&mut holder);
        holder.try_close(object)
    };
    let read = |holder: &mut Holder| assert!(holder.try_acquire(&[(object, Mode::Shared)]));
    let write = |holder: &mut Holder| assert!(holder.try_acquire(&[(object, Mode::Exclusive)]));
    let grant = |holder: &mut Holder| holder.take_grant(object, Mode::Shared, 2, false);

    assert_eq!(close_after(&read), Some(true));
    assert_eq!(close_after(&write), Some(false));
    assert_eq!(close_after(&grant), Some(false));
    assert_eq!(close_after(&Holder::reset), None);
}
