//! Tests of what the kernel may cache.

use super::gates::PageRoute;
use super::pages::{ASKS_AGAIN, BUSY};
use super::*;
use crate::kernel::hashed_name::HashedName;

const TTL: Duration = Duration::from_secs(1);
const FOUND_ALL: Probed = Probed {
    size: 10,
    has_all: true,
    ignores_late_replies: false,
};

/// The reply to a thread about a file with data of this version.
fn answer(thread: u32, version: u64) -> Answer {
    Answer {
        thread,
        generation: 1,
        version: Some(version),
        ..Answer::default()
    }
}

fn look_up(thread: u32, version: u64) -> Answer {
    Answer {
        looked_up: true,
        ..answer(thread, version)
    }
}

/// The kernel may know millions of inodes, and drops them only when it needs their memory: about 1
/// KiB each.
#[test]
fn a_cached_inode_takes_little_memory() {
    assert!(size_of::<Inode>() <= 80, "{}", size_of::<Inode>());
}

#[test]
fn overtaken_replies_are_not_cached() {
    let cache = KernelCache::new(Arc::default());
    let directory = |thread| Answer {
        version: None,
        ..answer(thread, 0)
    };
    let ask = |thread| cache.record(cache.begin(), 7, directory(thread), TTL);
    assert_eq!(
        cache.record(
            cache.begin(),
            7,
            Answer {
                looked_up: true,
                ..directory(0)
            },
            TTL
        ),
        TTL
    );

    let late = cache.begin();
    assert!(cache.revoke(7).attributes);
    assert_eq!(cache.record(late, 7, directory(20), TTL), Duration::ZERO);
    assert!(
        !cache.revoke(7).attributes,
        "nothing was cached, so nothing needs an invalidation"
    );

    // The first reply since the revocation: nothing may make the kernel drop it, so there must be
    // nothing to invalidate.
    assert_eq!(ask(21), Duration::ZERO);
    assert_eq!(ask(22), Duration::ZERO, "21 may still be asleep");
    assert!(!cache.revoke(7).attributes);
    assert_eq!(
        ask(21),
        Duration::ZERO,
        "the last reply preceded a revocation"
    );
    assert_eq!(ask(21), TTL, "the thread has processed that reply");
    assert_eq!(ask(22), TTL);
    assert!(cache.revoke(7).attributes);
}

/// The state of the file in this version, with a size of 10.
fn data(version: u64) -> Data {
    Data { version, size: 10 }
}

/// Simulates a probe by thread 9 that finds its reply in the kernel's cache.
fn ask(cache: &KernelCache, version: u64, whole: bool) -> NextStep {
    cache.record(
        cache.begin(),
        7,
        Answer {
            how: ReplyKind::Probe,
            ..answer(9, version)
        },
        Duration::ZERO,
    );
    cache.probed(
        7,
        9,
        Probed {
            has_all: whole,
            ..FOUND_ALL
        },
    )
}

#[test]
fn only_a_probe_settles_a_revoked_file() {
    let cache = KernelCache::new(Arc::default());
    let sent = || cache.record(cache.begin(), 7, answer(1, 1), TTL);
    let doubt = || cache.doubt(7, 1, data(1));
    assert_eq!(cache.record(cache.begin(), 7, look_up(1, 1), TTL), TTL);

    cache.revoke(7);
    assert_eq!(
        (doubt(), sent(), sent()),
        (true, Duration::ZERO, Duration::ZERO)
    );
    assert_eq!(
        ask(&cache, 1, false),
        NextStep::Done,
        "the kernel always had that version"
    );
    assert_eq!(
        (doubt(), sent()),
        (true, Duration::ZERO),
        "the mode may have changed"
    );

    // The file is revoked while the thread asks.
    cache.record(
        cache.begin(),
        7,
        Answer {
            how: ReplyKind::Probe,
            ..answer(9, 1)
        },
        Duration::ZERO,
    );

    cache.revoke(7);
    assert_eq!(
        (cache.probed(7, 9, FOUND_ALL), sent()),
        (NextStep::Done, Duration::ZERO)
    );
    assert_eq!(
        (ask(&cache, 1, true), doubt(), sent()),
        (NextStep::Done, false, TTL)
    );
}

#[test]
fn a_forced_reply_keeps_newer_attributes_doubtful() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    cache.record(
        cache.begin(),
        7,
        Answer {
            how: ReplyKind::Forced,
            ..answer(3, 2)
        },
        Duration::ZERO,
    );

    assert!(
        cache.is_behind(7, data(2)),
        "the kernel may not have applied the reply"
    );
    assert_eq!(
        ask(&cache, 2, true),
        NextStep::Done,
        "the version is unchanged"
    );
    assert!(!cache.doubt(7, 1, data(2)));

    // Another node writes.
    assert_eq!(ask(&cache, 3, true), NextStep::Retry);
    assert!(cache.is_behind(7, data(3)));
    cache.processed(7, 3);
    assert_eq!(ask(&cache, 3, true), NextStep::Done);

    cache.record(
        cache.begin(),
        7,
        Answer {
            how: ReplyKind::Forced,
            ..answer(3, 2)
        },
        Duration::ZERO,
    );

    assert!(cache.doubt(7, 1, data(3)));
    cache.record(
        cache.begin(),
        7,
        Answer {
            how: ReplyKind::Probe,
            ..answer(9, 3)
        },
        Duration::ZERO,
    );

    assert_eq!(
        cache.probed(
            7,
            9,
            Probed {
                ignores_late_replies: true,
                ..FOUND_ALL
            }
        ),
        NextStep::Done,
        "borne with"
    );

    // The version is the same, but the mode may have changed.
    cache.record(
        cache.begin(),
        7,
        Answer {
            how: ReplyKind::Forced,
            ..answer(3, 3)
        },
        Duration::ZERO,
    );

    cache.revoke(7);
    assert_eq!(ask(&cache, 3, true), NextStep::Retry);
    cache.processed_by_ended(7, |thread| thread == 3);
    assert_eq!(ask(&cache, 3, true), NextStep::Done);
    assert!(!cache.doubt(7, 1, data(3)));
}

#[test]
fn a_link_confirms_only_followed_changes() {
    let linked = |writer, is_revoked| {
        let cache = KernelCache::new(Arc::default());
        cache.record(cache.begin(), 7, look_up(1, 1), TTL);
        let mut changing = cache
            .change(7, writer, None, PageRoute::Past)
            .expect("it is known")
            .guard;
        changing.reach(Reach::default());
        drop(changing);
        if is_revoked {
            cache.revoke(7);
        }

        let link = Answer {
            how: ReplyKind::Forced,
            ..look_up(1, 2)
        };
        cache.confirm_if_followed(7, 1, data(2));
        cache.record(cache.begin(), 7, link, TTL);
        cache
    };
    assert!(linked(2, false).doubt(7, 3, data(2)), "2 may be asleep");
    assert!(linked(1, true).doubt(7, 3, data(2)));

    let cache = linked(1, false);
    assert!(!cache.doubt(7, 3, data(2)));
    assert!(
        cache.doubt(7, 3, data(3)),
        "the link may undo a later write"
    );
    cache.revoke(7);
    assert!(cache.doubt(7, 3, data(2)));
}

#[tokio::test(start_paused = true)]
async fn revoked_pages_are_purged_when_idle() {
    let cache = KernelCache::new(Arc::default());
    let now = |forgotten: Forgotten| cache.refresh(7, forgotten.revocation, || true);
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    cache.record_pages(cache.begin(), 7, 1, 1);

    let first = cache.revoke(7);
    assert!(first.pages);
    let asking = cache.ask();
    assert_eq!(now(first), Refresh::Later(BUSY));

    drop(asking);
    assert_eq!(
        cache.refresh(7, first.revocation, || false),
        Refresh::Later(BUSY)
    );

    cache.record(cache.begin(), 7, answer(1, 2), TTL);
    let second = cache.revoke(7);
    assert_eq!(
        now(first),
        Refresh::Needless,
        "the newer revocation handles the purge"
    );
    assert_eq!(
        now(second),
        Refresh::Later(ASKS_AGAIN),
        "a program just asked, and will ask again"
    );

    tokio::time::advance(ASKS_AGAIN).await;
    // An access time that is set in between does not make the pages newer.
    let changed = cache.changed(7);
    assert!(changed.pages);
    assert_eq!(
        (now(second), now(changed)),
        (Refresh::Needless, Refresh::Now)
    );
    assert!(!cache.revoke(7).pages, "a purge is running");
}

/// A stamp has space for 497 days.
#[tokio::test(start_paused = true)]
async fn old_mounts_still_purge_pages() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    tokio::time::advance(STAMP * (u32::MAX - 2)).await;
    for _ in 0..3 {
        cache.record(cache.begin(), 7, answer(1, 1), TTL);
        cache.record_pages(cache.begin(), 7, 1, 1);
        let revocation = cache.revoke(7).revocation;
        assert_eq!(
            cache.refresh(7, revocation, || true),
            Refresh::Later(ASKS_AGAIN)
        );

        tokio::time::advance(ASKS_AGAIN).await;
        assert_eq!(
            cache.refresh(7, revocation, || false),
            Refresh::Later(BUSY),
            "only the busy mount delays the purge"
        );
    }
}

#[test]
fn cached_access_lists_are_always_invalidated() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), Duration::ZERO);
    assert!(!cache.revoke(7).attributes);
    let start = cache.begin();
    assert!(cache.record_acl(start, 1, 7));
    assert!(cache.revoke(7).attributes);
    assert!(!cache.record_acl(start, 1, 7), "the list may be outdated");
    assert!(!cache.revoke(7).attributes, "nothing was sent since");
}

#[test]
fn a_read_waits_for_the_current_pages() {
    let cache = KernelCache::new(Arc::default());
    let doubtful = |thread, version| cache.doubt(7, thread, data(version));
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    cache.record_pages(cache.begin(), 7, 1, 1);
    assert!(
        !doubtful(2, 1),
        "the kernel created the inode with that version"
    );
    assert!(doubtful(2, 2) && cache.is_behind(7, data(2)));

    // A thread got this version, and makes another request. The kernel may have dropped the reply.
    cache.record(cache.begin(), 7, answer(3, 2), TTL);
    cache.processed(7, 3);
    assert!(doubtful(2, 2) && cache.is_behind(7, data(2)));
    assert_eq!(ask(&cache, 4, true), NextStep::Purge);
    assert!(doubtful(2, 4));
    assert!(cache.is_behind(7, data(4)));

    cache.record_pages(cache.begin(), 7, 2, 4);
    cache.purged(7);
    assert!(!doubtful(2, 4) && !cache.is_behind(7, data(4)));
    assert!(
        doubtful(2, 5),
        "pages that were read while the others were purged"
    );
}

#[test]
fn only_a_probe_ends_doubt() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    assert!(cache.changed(7).attributes);
    assert!(
        !cache.doubt(7, 1, data(1)),
        "the requested reply carries the new time"
    );

    cache.record_pages(cache.begin(), 7, 1, 1);
    assert!(cache.unsettle(7).pages);
    let sent = || cache.record(cache.begin(), 7, answer(1, 1), TTL);
    assert_eq!(
        (sent(), ask(&cache, 1, true), sent()),
        (Duration::ZERO, NextStep::Done, TTL)
    );
}

#[test]
fn a_widened_mode_is_cacheable_but_doubtful() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    let earlier = cache.begin();
    let probe = Answer {
        how: ReplyKind::Probe,
        ..answer(9, 1)
    };
    cache.record(earlier, 7, probe, Duration::ZERO);

    cache.widen(7);
    assert_eq!(cache.record(earlier, 7, look_up(2, 1), TTL), Duration::ZERO);
    assert_eq!(cache.record(cache.begin(), 7, look_up(2, 1), TTL), TTL);

    let is_doubtful = || [cache.doubt(7, 2, data(1)), cache.is_behind(7, data(1))];
    cache.probed(7, 9, FOUND_ALL);
    assert_eq!(is_doubtful(), [true; 2], "that probe has seen the old mode");
    ask(&cache, 1, false);
    assert_eq!(
        is_doubtful(),
        [true; 2],
        "that probe has seen only the size"
    );
    ask(&cache, 1, true);
    assert_eq!(is_doubtful(), [false; 2]);
}

#[tokio::test]
async fn changes_wait_for_a_running_probe() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    let mut changing = cache
        .change(7, 2, None, PageRoute::Past)
        .expect("it is known")
        .guard;
    assert!(
        !cache.doubt(7, 1, data(1)),
        "the change may follow this reply"
    );

    changing.reach(Reach {
        end: 20,
        zeros: false,
    });
    assert!(
        cache.doubt(7, 1, data(1)),
        "the change ended beyond the size that another node truncated to"
    );

    let held = cache.hold(7);
    let mut finish = Box::pin(changing.finish());
    assert!(poll(&mut finish).is_pending());
    assert!(cache.doubt(7, 1, data(1)));

    drop(held);
    finish.await;
    assert!(
        cache.doubt(7, 1, data(1)),
        "it may not have processed the end of the change"
    );

    cache.processed(7, 2);
    assert!(!cache.doubt(7, 1, data(1)));

    // The same is true if the thread has exited.
    cache
        .change(7, 2, None, PageRoute::Past)
        .expect("it is known")
        .guard
        .reach(Reach {
            end: 20,
            zeros: false,
        });

    assert!(cache.doubt(7, 1, data(1)));
    cache.processed_by_ended(7, |thread| thread == 2);
    assert!(!cache.doubt(7, 1, data(1)));
}

#[test]
fn a_read_waits_after_a_remote_truncation() {
    let cache = KernelCache::new(Arc::default());
    let append = || {
        cache
            .change(7, 2, Some(15), PageRoute::Past)
            .expect("it is known")
            .guard
    };
    let doubtful = || cache.doubt(7, 1, data(1));
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);

    let first = append();
    assert!(!doubtful(), "the append ends where the kernel expects");
    cache.revoke(7);
    assert_eq!(ask(&cache, 1, true), NextStep::Retry);

    drop(first);
    assert!(doubtful());
    assert_eq!(ask(&cache, 1, true), NextStep::Done, "it has failed");
    assert!(!doubtful());

    cache.revoke(7);
    let _second = append();
    assert_eq!(
        ask(&cache, 1, true),
        NextStep::Retry,
        "the kernel has computed the end from an old size"
    );
}

#[test]
fn kernel_zeroing_can_hide_remote_writes() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    let mut changing = cache
        .change(7, 2, None, PageRoute::Past)
        .expect("it is known")
        .guard;
    changing.reach(Reach {
        end: 0,
        zeros: true,
    });
    drop(changing);

    // Another node writes, and this node reads what it wrote.
    assert_eq!(ask(&cache, 3, true), NextStep::Retry);
    cache.record_pages(cache.begin(), 7, 1, 3);
    cache.processed(7, 2);
    assert!(cache.doubt(7, 1, data(3)));
    assert_eq!(ask(&cache, 3, true), NextStep::Purge);

    cache.purged(7);
    cache.record_pages(cache.begin(), 7, 1, 3);
    assert!(!cache.doubt(7, 1, data(3)));
}

fn poll(future: &mut (impl Future<Output = ()> + Unpin)) -> std::task::Poll<()> {
    std::pin::Pin::new(future).poll(&mut std::task::Context::from_waker(std::task::Waker::noop()))
}

#[test]
fn forgotten_inodes_are_doubtful_again() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    cache.record(cache.begin(), 7, look_up(2, 1), TTL);
    cache.take_back(7, 1);
    assert!(!cache.doubt(7, 1, data(1)), "that reply was not sent");
    cache.record(cache.begin(), 7, look_up(2, 1), TTL);
    cache.forget(7, 1);
    assert!(
        cache.doubt(7, 1, data(1)),
        "the kernel may rebuild the inode from an older reply"
    );
}

#[test]
fn old_pages_prevent_attribute_caching() {
    let cache = KernelCache::new(Arc::default());
    let sent = |version| cache.record(cache.begin(), 7, answer(1, version), TTL);
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    cache.record_pages(cache.begin(), 7, 1, 1);
    assert_eq!((sent(1), sent(2)), (TTL, Duration::ZERO));
    assert_eq!(ask(&cache, 2, true), NextStep::Purge);
    assert_eq!(sent(2), Duration::ZERO, "a purge is running");
    cache.purged(7);
    assert_eq!(sent(2), TTL);
}

#[test]
fn without_probes_one_reply_is_enough() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 1), TTL);
    cache.record_pages(cache.begin(), 7, 1, 1);
    cache.revoke(7);
    assert!(cache.doubt(7, 1, data(2)));

    cache.assume(7, 2);
    assert!(!cache.doubt(7, 1, data(2)));
    assert!(
        !cache.doubt(7, 1, data(3)),
        "only this kernel's own change can have made that version"
    );
    cache.revoke(7);
    assert!(cache.doubt(7, 1, data(4)));
}

#[test]
fn lost_tokens_invalidate_all_versions() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(1, 3), TTL);
    cache.record_pages(cache.begin(), 7, 1, 3);
    assert!(!cache.is_behind(7, data(3)));
    cache.revoke_all(|_, _| ());
    assert!(cache.is_behind(7, data(3)) && !cache.keeps_pages(7, 2, 3));
}

#[test]
fn a_death_outdates_only_revoked_pages() {
    let cache = KernelCache::new(Arc::default());
    for ino in [7, 8, 9] {
        cache.record(cache.begin(), ino, look_up(1, 3), TTL);
    }
    let before = cache.begin();
    cache.record_pages(before, 7, 1, 3);
    cache.record_pages(before, 8, 1, 3);
    cache.revoke(7);
    cache.revoke(9);

    cache.outdate_revoked_pages();
    // The reply to this read is late.
    cache.record_pages(before, 9, 1, 3);
    let kept = [7, 8, 9].map(|ino| cache.keeps_pages(ino, 2, 3));
    assert_eq!(kept, [false, true, false]);

    assert_eq!(ask(&cache, 3, true), NextStep::Purge);
    cache.purged(7);
    cache.record_pages(cache.begin(), 7, 1, 3);
    assert!(cache.keeps_pages(7, 2, 3), "one purge is enough");
}

#[test]
fn processed_replies_clear_pending_changes() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(2, 1), TTL);
    let ask = |version| cache.record(cache.begin(), 7, answer(1, version), TTL);
    let changing = cache
        .change(7, 2, None, PageRoute::Past)
        .expect("it is known");
    assert!(
        changing.must_invalidate,
        "the cached attributes are about to become outdated"
    );
    assert_eq!(ask(1), Duration::ZERO);
    assert!(
        !cache
            .change(7, 3, None, PageRoute::Past)
            .expect("it is known")
            .must_invalidate
    );

    cache.processed(7, 3);
    drop(changing);
    assert!(
        cache.is_changing(7),
        "the thread may not have processed the reply"
    );
    assert_eq!(ask(1), TTL);

    cache.processed(7, 2);
    assert!(!cache.is_changing(7));
    assert!(
        cache
            .shard(7)
            .lock()
            .get(&7)
            .is_some_and(|inode| inode.rest.is_none())
    );
}

#[test]
fn a_lookup_marks_its_directory() {
    let cache = KernelCache::new(Arc::default());
    cache.record(
        cache.begin(),
        1,
        Answer {
            version: None,
            ..look_up(0, 0)
        },
        TTL,
    );

    assert!(cache.look_in(2).is_none());
    let one = cache.look_in(1);
    let other = cache.look_in(1);
    drop(one);
    cache.processed(1, 5);
    assert!(cache.is_looked_in(1));

    drop(other);
    cache.record(
        cache.begin(),
        1,
        Answer {
            version: None,
            ..answer(5, 0)
        },
        TTL,
    );
    assert!(!cache.is_looked_in(1));
}

#[test]
fn revoked_unknown_inodes_are_not_cached() {
    let cache = KernelCache::new(Arc::default());
    let start = cache.begin();
    cache.revoke(7);
    assert_eq!(cache.record(start, 7, look_up(0, 1), TTL), Duration::ZERO);
}

#[test]
fn only_current_pages_are_kept() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(0, 1), TTL);
    assert!(cache.keeps_pages(7, 1, 1));
    cache.record_pages(cache.begin(), 7, 0, 1);
    assert!(cache.keeps_pages(7, 1, 1));
    assert!(
        !cache.keeps_pages(7, 1, 2) && !cache.keeps_pages(7, 1, 2),
        "others may read them until they are dropped"
    );
}

#[test]
fn a_new_generation_starts_fresh() {
    let cache = KernelCache::new(Arc::default());
    cache.record(cache.begin(), 7, look_up(0, 1), TTL);
    cache.record_pages(cache.begin(), 7, 0, 1);
    cache.record(
        cache.begin(),
        7,
        Answer {
            generation: 2,
            ..look_up(0, 9)
        },
        TTL,
    );

    assert!(!cache.is_behind(7, data(9)));
    cache.forget(7, 1);
    assert!(cache.contains(7));
    cache.forget(7, 1);
    assert!(!cache.contains(7));
}

#[test]
fn directory_changes_overtake_other_replies() {
    let cache = KernelCache::new(Arc::default());
    let answer = |thread| Answer {
        version: None,
        ..look_up(thread, 0)
    };
    let send = |thread| cache.record(cache.begin(), 7, answer(thread), TTL);
    assert!(!cache.overtake(7, 1), "the kernel does not know it");
    assert_eq!(send(1), TTL);

    let slow = cache.begin();
    assert!(
        !cache.overtake(7, 1),
        "the thread has processed its own reply"
    );
    assert_eq!(
        cache.record(slow, 7, answer(3), TTL),
        Duration::ZERO,
        "it may be from before the change"
    );
    assert_eq!(send(2), TTL);

    cache.processed(7, 2);
    assert!(!cache.overtake(7, 1), "the thread has sent another request");
    assert_eq!(send(2), TTL);
    assert!(cache.overtake(7, 1) && !cache.overtake(7, 1));
    assert_eq!((send(2), send(1)), (TTL, TTL));
    assert!(cache.overtake(7, 1), "one of two");
    assert_eq!(send(2), TTL);
    assert!(
        cache.revoke(7).attributes && !cache.overtake(7, 1),
        "the attributes were invalidated"
    );
}

#[test]
fn a_second_name_may_stay_cached() {
    let cache = KernelCache::new(Arc::default());
    let [first, moved, second] = [b"a", b"b", b"c"].map(|name| HashedName::new(1, name));
    let find_as = |name| {
        let answer = Answer {
            found: Some(name),
            ..look_up(1, 1)
        };
        cache.record(cache.begin(), 7, answer, TTL);
    };

    find_as(first);
    cache.moved(7, moved);
    find_as(moved);
    assert!(cache.has_only_name(7, moved) && !cache.has_only_name(7, second));

    find_as(second);
    assert!(!cache.has_only_name(7, second));
}

#[test]
fn pages_in_flight_count_for_writes() {
    let cache = KernelCache::new(Arc::default());
    let start = cache.begin();
    cache.record(start, 7, Answer::default(), Duration::ZERO);
    assert!(!cache.may_map_pages(7));

    cache.expect_pages(7);
    assert!(cache.may_map_pages(7), "the reply may have old data");

    cache.record_pages(start, 7, 0, 1);
    cache.shard(7).lock().get_mut(&7).unwrap().begin_purge();
    assert!(cache.may_map_pages(7), "the purge has not ended");
    cache.purged(7);
    assert!(!cache.may_map_pages(7));
}
