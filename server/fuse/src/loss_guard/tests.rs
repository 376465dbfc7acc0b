use super::losses::{BLOCKED_TIME, Subject};
use super::*;
use crate::caller::{Census, Recognition, SessionId};
use crate::handles::Handles;
use crate::mount_state::{Report, Seen};
use fs::{Author, FsError};
use nix::libc::{O_RDONLY, O_RDWR, O_WRONLY};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

const FILE: Ino = Ino(1 << 32 | 7);
const OTHER: Ino = Ino(1 << 32 | 8);
const GENERATION: u64 = 3;

/// A process that leads a session. It and its children end with their input.
struct Running(Child, Thread);

impl Running {
    /// The script prints the id of a process when it is ready.
    fn script(script: &str) -> Running {
        let script =
            format!("$| = 1; sub ready {{ print qq($$\\n); <STDIN>; exit }} {script}; <STDIN>");
        let mut command = Command::new("setsid");
        let mut child = command
            .args(["perl", "-MPOSIX", "-e", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let ready = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .next()
            .unwrap()
            .unwrap();
        Running(child, Thread(ready.parse().unwrap()))
    }

    fn start() -> Running {
        Running::script("ready")
    }

    fn thread(&self) -> Thread {
        Thread(self.0.id())
    }

    fn source(&self) -> Source {
        Source::Thread(self.thread())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// The part of a mount that the loss guard needs.
struct Mount {
    loss_guard: Arc<LossGuard>,
    mount_state: Arc<MountState>,
    handles: Handles,
}

impl std::ops::Deref for Mount {
    type Target = Arc<LossGuard>;

    fn deref(&self) -> &Arc<LossGuard> {
        &self.loss_guard
    }
}

impl Mount {
    fn with(mount_state: MountState) -> Mount {
        let facts = mount_state.facts();
        let mount_state = Arc::new(mount_state);
        let loss_guard = Arc::new(LossGuard::new(
            &mount_state,
            &Arc::default(),
            Arc::new(|_| false),
        ));
        let handles = Handles::new(mount_state.clone());

        handles.restore(None, &facts);
        loss_guard.restore(&facts);
        loss_guard.undo(&facts, Ticks::now());
        for fact in facts.into_iter().filter(|fact| fact.is_pending()) {
            mount_state.erase(fact);
        }

        Mount {
            loss_guard,
            mount_state,
            handles,
        }
    }

    fn cut_off(&self) {
        let facts = Vec::from_iter(self.pending.lock().facts(FILE));
        self.undo(&facts, Ticks::now());
        self.pending.lock().saved(FILE, CommitMark::ALL);
    }

    async fn open(&self, thread: Thread, ino: Ino, flags: i32) -> FileHandle {
        let handle = self.handles.open(ino.0, flags != O_RDONLY, flags);
        self.opened(ino, handle, &*self.actor(thread).await);
        handle
    }

    fn close(&self, ino: Ino, handle: FileHandle) {
        self.released(ino.0, handle);
        self.handles.claim(handle);
    }

    async fn reads(&self, thread: Thread) -> bool {
        self.may_read(&*self.actor(thread).await, FILE, GENERATION)
            .await
    }

    fn survey_after(&self, time: Ticks) {
        self.survey_at(Ticks(Ticks::now().0 + time.0), &mut Default::default());
    }

    fn reasons(&self) -> Vec<(u32, BlockReason, Option<Ino>, bool)> {
        self.blocked()
            .into_iter()
            .map(|program| {
                (
                    program.pid,
                    program.reason,
                    program.ino,
                    program.was_refused,
                )
            })
            .collect()
    }
}

/// Runs a call that changes the contents of `FILE`. `meanwhile` happens while it waits.
async fn change_after(
    loss_guard: &Arc<LossGuard>,
    source: Source,
    meanwhile: impl FnOnce(),
) -> Result<(), FsError> {
    let author = loss_guard.admit(source, FILE, Some(GENERATION)).await?;
    meanwhile();
    author
        .may_commit()
        .then(|| author.committed(&[FILE.object()], CommitMark(1)))
        .ok_or(FsError::Refused)
}

async fn passes(loss_guard: &Arc<LossGuard>, source: Source) -> bool {
    change_after(loss_guard, source, || ()).await.is_ok()
}

/// Runs a call that changes only the attributes or the entries of `FILE`.
async fn touch(loss_guard: &Arc<LossGuard>, source: Source, replaced: Option<Ino>) {
    let author = loss_guard.admit(source, FILE, None).await.unwrap();
    if let Some(ino) = replaced {
        author.replaces(ino, GENERATION);
    }
    author.committed(&[FILE.object()], CommitMark(1));
}

fn after_crash(mount: &Mount) -> Mount {
    let next = Mount::with(mount.mount_state.reopen().unwrap());
    next.declared_dead();
    next
}

fn loss_guard() -> Mount {
    Mount::with(MountState::create().unwrap())
}

#[tokio::test]
async fn a_loss_blocks_only_its_authors() {
    let loss_guard = loss_guard();
    let careful = Running::start();
    let careless = Running::start();
    let unknown = Source::Thread(Thread(0));
    assert!(passes(&loss_guard, careful.source()).await);

    loss_guard.synced(FILE, CommitMark(1));
    assert!(passes(&loss_guard, Source::Synchronous(careful.thread())).await);
    touch(&loss_guard, careless.source(), None).await;
    assert!(passes(&loss_guard, unknown).await);
    assert_eq!(
        change_after(&loss_guard, careless.source(), || loss_guard.cut_off()).await,
        Err(FsError::Refused)
    );
    assert!(passes(&loss_guard, careful.source()).await && passes(&loss_guard, unknown).await);
    assert_eq!(
        loss_guard.reasons(),
        [(careless.0.id(), BlockReason::UndoneChange, Some(FILE), true)]
    );
    assert_eq!(loss_guard.blocked()[0].name, "perl");
    loss_guard.acknowledge();
    assert!(passes(&loss_guard, careless.source()).await);
}

#[tokio::test]
async fn blocking_outlives_daemons_not_its_session() {
    let first = loss_guard();
    let program = Running::start();
    assert!(passes(&first, program.source()).await);
    let last = after_crash(&after_crash(&after_crash(&first)));
    last.survey_after(Ticks(10 * BLOCKED_TIME.0));
    assert!(
        !passes(&last, program.source()).await,
        "no time unblocks a session before its first refusal"
    );
    drop(program);
    last.survey_after(Ticks(1));
    assert_eq!(last.mount_state.facts(), []);
}

#[tokio::test]
async fn a_later_session_is_not_blocked() {
    let loss_guard = loss_guard();
    let before = Ticks::now().0 - 1;
    let program = Running::start();
    loss_guard.restore(&[Fact::Blocked {
        session: program.0.id(),
        at: before,
        ino: FILE,
    }]);
    assert!(passes(&loss_guard, program.source()).await);
}

/// semantics.md: "Even later, each process that was running at the time of the loss gets one
/// error."
#[tokio::test]
async fn blocking_ends_after_its_first_error() {
    let loss_guard = loss_guard();
    let program = Running::script("fork or ready");
    let sleeper = Source::Thread(program.1);
    assert!(passes(&loss_guard, program.source()).await);

    loss_guard.cut_off();
    assert!(!passes(&loss_guard, program.source()).await);
    loss_guard.survey_after(Ticks(BLOCKED_TIME.0 / 10));
    assert!(!passes(&loss_guard, program.source()).await);

    loss_guard.survey_after(BLOCKED_TIME);
    let loss_guard = after_crash(&loss_guard);
    assert!(passes(&loss_guard, program.source()).await);
    assert_eq!(
        [
            passes(&loss_guard, sleeper).await,
            passes(&loss_guard, sleeper).await
        ],
        [false, true]
    );
}

/// semantics.md: "No program silently sees a file go back."
#[tokio::test]
async fn affected_programs_cannot_reopen_a_lost_file() {
    for crashes in [false, true] {
        let mut loss_guard = loss_guard();
        let [writer, reader, idle, stranger] = [(); 4].map(|()| Running::start());
        let read = loss_guard.open(reader.thread(), FILE, O_RDONLY).await;
        let log = loss_guard.open(writer.thread(), FILE, O_WRONLY).await;
        let both = loss_guard.open(idle.thread(), FILE, O_RDWR).await;
        let other = loss_guard.open(idle.thread(), OTHER, O_RDWR).await;
        loss_guard.close(
            FILE,
            loss_guard.open(stranger.thread(), FILE, O_RDONLY).await,
        );
        assert!(passes(&loss_guard, writer.source()).await);

        loss_guard.close(FILE, read);
        if crashes {
            loss_guard = after_crash(&loss_guard);
        } else {
            loss_guard.cut_off();
        }

        assert!(
            loss_guard.is_spoiled(FILE.0, both)
                && !loss_guard.is_spoiled(FILE.0, log)
                && !loss_guard.is_spoiled(OTHER.0, other)
        );
        assert!(
            !loss_guard.reads(stranger.thread()).await,
            "it could share memory with the idle program"
        );

        loss_guard.close(FILE, both);
        let loss_guard = after_crash(&loss_guard);
        loss_guard.survey_after(Ticks(1000 * BLOCKED_TIME.0));
        for (program, reads) in [
            (&writer, false),
            (&reader, false),
            (&idle, false),
            (&stranger, true),
        ] {
            assert_eq!(loss_guard.reads(program.thread()).await, reads, "{crashes}");
            assert_eq!(
                loss_guard.reasons().contains(&(
                    program.0.id(),
                    BlockReason::SpoiledFile,
                    Some(FILE),
                    true
                )),
                !reads
            );
        }

        assert!(
            loss_guard
                .may_read(
                    &*loss_guard.actor(writer.thread()).await,
                    FILE,
                    GENERATION + 1
                )
                .await,
            "that is another file"
        );
        loss_guard.losses().emptied(FILE);
        assert!(loss_guard.reads(writer.thread()).await);
    }
}

#[tokio::test]
async fn only_lost_contents_stop_readers() {
    let loss_guard = loss_guard();
    let program = Running::start();
    let [read, replaced] = [
        loss_guard.open(program.thread(), FILE, O_RDONLY).await,
        loss_guard.open(program.thread(), OTHER, O_RDONLY).await,
    ];
    touch(&loss_guard, program.source(), Some(OTHER)).await;
    loss_guard.cut_off();
    assert!(
        !loss_guard.is_spoiled(FILE.0, read)
            && !loss_guard.is_spoiled(OTHER.0, replaced)
            && loss_guard.reads(program.thread()).await
    );
    assert!(
        !loss_guard
            .may_read(
                &*loss_guard.actor(program.thread()).await,
                OTHER,
                GENERATION
            )
            .await,
        "its name leads to old contents"
    );
}

/// PostgreSQL makes a session for each connection. A supervisor also makes sessions, but runs other
/// programs in them.
#[tokio::test]
async fn a_forked_session_belongs_to_its_parent() {
    let exec = "exec 'perl', '-e', '$| = 1; print qq($$\\n); <STDIN>'";
    for (child, parent_reads) in [("ready", false), (exec, true)] {
        let loss_guard = loss_guard();
        let server = Running::script(&format!("fork or do {{ setsid; {child} }}"));
        assert!(passes(&loss_guard, Source::Thread(server.1)).await);
        loss_guard.cut_off();
        assert_eq!(
            (
                loss_guard.reads(server.1).await,
                loss_guard.reads(server.thread()).await
            ),
            (false, parent_reads)
        );
        assert_eq!(
            Census::default()
                .members(SessionId(server.1.0).into())
                .unwrap()
                .len(),
            1
        );
    }
}

#[test]
fn a_restarted_service_is_not_affected() {
    let loss_guard = loss_guard();
    let program = Program(u64::MAX);
    loss_guard.restore(&[Fact::Affected {
        ino: FILE,
        generation: 0,
        program,
        at: Ticks(50),
    }]);

    let stays = [50, 51].map(|since| {
        loss_guard.losses().tidy(
            &[(Subject::Program(program), Some(Ticks(since)))].into(),
            Ticks(60),
        );
        loss_guard.losses().has_subjects()
    });
    assert_eq!(stays, [true, false]);
}

/// semantics.md: "The lock's program can change nothing until it has closed the lock's file."
#[tokio::test]
async fn a_lost_lock_blocks_until_its_close() {
    let loss_guard = loss_guard();
    let job = Running::start();
    let waiter = Running::start();
    let locked = loss_guard.open(job.thread(), OTHER, O_RDONLY).await;
    let waiting = loss_guard.open(waiter.thread(), OTHER, O_WRONLY).await;

    // The process that took the lock has ended, as `flock 9` does.
    let loss_guard = after_crash(&loss_guard);
    loss_guard.lose_locks(&[OTHER].into(), &[(locked, LostLock::new(OTHER, 0))]);
    let loss_guard = after_crash(&loss_guard);
    assert!(!passes(&loss_guard, job.source()).await && passes(&loss_guard, waiter.source()).await);
    assert!(loss_guard.is_spoiled(OTHER.0, locked) && loss_guard.is_spoiled(OTHER.0, waiting));

    loss_guard.survey_after(Ticks(2 * BLOCKED_TIME.0));
    assert!(!passes(&loss_guard, job.source()).await);
    assert_eq!(
        loss_guard.reasons(),
        [(job.0.id(), BlockReason::LostLock, Some(OTHER), true)]
    );

    let again = loss_guard.open(job.thread(), OTHER, O_RDWR).await;
    loss_guard.close(OTHER, locked);
    assert!(passes(&loss_guard, job.source()).await && !loss_guard.is_spoiled(OTHER.0, again));
}

#[tokio::test]
async fn a_free_user_keeps_the_pages() {
    let loss_guard = loss_guard();
    let blocked = Running::start();
    let free = Running::start();
    let mapped = loss_guard.open(blocked.thread(), FILE, O_RDWR).await;
    let shared = loss_guard.open(free.thread(), FILE, O_RDWR).await;
    loss_guard.mapped(FILE.0, mapped.0, blocked.thread());
    loss_guard.restore(&[Fact::Blocked {
        session: blocked.0.id(),
        at: Ticks::now().0,
        ino: OTHER,
    }]);
    assert!(passes(&loss_guard, Source::Mappings).await);

    loss_guard.close(FILE, shared);
    assert!(!passes(&loss_guard, Source::Mappings).await);
    assert_eq!(
        [(); 2].map(|()| loss_guard.drop_pages(FILE, GENERATION)),
        [true, false],
        "further pages are the same loss"
    );
    loss_guard.acknowledge();
    assert!(loss_guard.is_spoiled(FILE.0, mapped) && loss_guard.reads(blocked.thread()).await);
}

#[tokio::test]
async fn failed_writeback_blocks_only_its_file() {
    let first = loss_guard();
    let program = Running::start();
    let mapped = first.open(program.thread(), FILE, O_RDWR).await;
    let fail = || first.fail_writeback(FILE, GENERATION, WritebackFailure::NoSpace);
    assert_eq!([fail(), fail()], [true, false]);

    let next = Mount::with(first.mount_state.reopen().unwrap());
    assert!(next.is_spoiled(FILE.0, mapped));
    next.close(FILE, mapped);
    assert!(!next.reads(program.thread()).await);
    assert!(passes(&next, program.source()).await);
    assert_eq!(next.reasons(), []);

    next.removed(FILE);
    assert_eq!(next.losses().writeback_failure(FILE), None);
    assert!(next.reads(program.thread()).await);
}

#[tokio::test]
async fn failed_writeback_hides_no_later_loss() {
    let loss_guard = loss_guard();
    let program = Running::start();
    loss_guard.open(program.thread(), FILE, O_RDWR).await;
    loss_guard.fail_writeback(FILE, GENERATION, WritebackFailure::OverQuota);
    loss_guard.drop_pages(FILE, GENERATION);
    let blocked = (program.0.id(), BlockReason::SpoiledFile, Some(FILE), false);
    assert_eq!(loss_guard.reasons(), [blocked]);
}

#[tokio::test]
async fn handles_of_a_retired_generation_fail() {
    let loss_guard = loss_guard();
    let nobody = Thread(0);
    let old = loss_guard.open(nobody, FILE, O_RDWR).await;
    let other = loss_guard.open(nobody, OTHER, O_RDWR).await;
    loss_guard.drop_pages(FILE, 0);

    let last = loss_guard.handles.last_opened();
    let new = loss_guard.open(nobody, FILE, O_RDWR).await;
    loss_guard.retire(FILE, last);
    assert!(
        loss_guard.is_spoiled(FILE.0, old)
            && !loss_guard.is_spoiled(FILE.0, new)
            && !loss_guard.is_spoiled(OTHER.0, other)
    );
    assert!(
        loss_guard.reads(nobody).await,
        "the new file has lost nothing"
    );

    loss_guard.lose_locks(&[FILE].into(), &[]);
    loss_guard.retire(FILE, last);
    assert!(
        loss_guard.is_spoiled(FILE.0, new),
        "a late retirement undoes no loss"
    );

    for handle in [old, new] {
        loss_guard.close(FILE, handle);
    }
    assert!(!loss_guard.has_spoiled(FILE.0));
}

#[tokio::test]
async fn each_writer_gets_one_loss_report() {
    let loss_guard = loss_guard();
    let nobody = Thread(0);
    let one = loss_guard.open(nobody, FILE, O_WRONLY).await;
    let two = loss_guard.open(nobody, FILE, O_WRONLY).await;
    let reader = loss_guard.open(nobody, FILE, O_RDONLY).await;
    let other = loss_guard.open(nobody, OTHER, O_WRONLY).await;
    for _ in 0..2 {
        loss_guard.losses().owe(&[FILE].into());
    }

    let later = loss_guard.open(nobody, FILE, O_WRONLY).await;
    let sent = |handle: FileHandle| loss_guard.losses().owed.remove(&handle.0).is_some();
    assert_eq!(
        [reader, one, one, later, other, two, two].map(sent),
        [false, true, false, false, false, true, false]
    );

    loss_guard.losses().owe(&[FILE].into());
    loss_guard.close(FILE, one);
    assert_eq!([one, two, later].map(sent), [false, true, true]);
}

#[tokio::test]
async fn only_a_death_stops_killed_programs() {
    for (is_killed, is_declared_dead) in [(true, true), (true, false), (false, true)] {
        for by_mapping in [false, true] {
            let loss_guard = loss_guard();
            let program = Running::start();
            loss_guard.mapped(FILE.0, 1, program.thread());
            let source = if by_mapping {
                Source::Mappings
            } else {
                program.source()
            };
            let mut program = Some(program);
            let changed = change_after(&loss_guard, source, || {
                program.take_if(|_| is_killed);
                if is_declared_dead {
                    loss_guard.declared_dead();
                }
            });

            assert_eq!(
                changed.await.is_err(),
                is_killed && is_declared_dead,
                "{is_killed} {is_declared_dead} {by_mapping}"
            );
        }
    }
}

#[tokio::test]
async fn a_survivor_keeps_an_unchanged_file() {
    for (changed, survives, is_written) in [(5, true, true), (6, true, false), (5, false, false)] {
        let loss_guard = loss_guard();
        let killed = Running::start();
        let survivor = Running::start();
        let time = |seconds| Time { seconds, nanos: 0 };
        for program in [&killed, &survivor] {
            loss_guard.mapped(FILE.0, 1, program.thread());
        }

        loss_guard.stamp(FILE, time(5));
        let loss_guard = after_crash(&loss_guard);
        // The second time is that of this node's own write.
        for seconds in [changed, 7] {
            loss_guard.stamp(FILE, time(seconds));
        }

        let _survivor = survives.then_some(survivor);
        drop(killed);
        assert_eq!(
            loss_guard.are_pages_spared(FILE),
            is_written,
            "{changed} {survives}"
        );
    }
}

#[tokio::test]
async fn a_write_that_outlives_its_thread_fails() {
    let loss_guard = loss_guard();
    let gone = Running::start().source();
    assert!(passes(&loss_guard, gone).await);
    loss_guard.declared_dead();
    assert!(!passes(&loss_guard, gone).await);
}

#[tokio::test]
async fn stores_after_the_return_outlive_a_kill() {
    let loss_guard = loss_guard();
    let old = Running::start();
    let new = Running::start();
    loss_guard.mapped(FILE.0, 1, old.thread());

    let loss_guard = after_crash(&loss_guard);
    loss_guard.mapped(FILE.0 + 1, 2, new.thread());
    drop((old, new));
    assert!(
        !passes(&loss_guard, Source::Mappings).await
            && !loss_guard.has_dead_mapper(Ino(FILE.0 + 1))
    );

    for _ in 0..=WARY_ROUNDS {
        loss_guard.end_writable_round();
    }
    assert!(
        loss_guard.mount_state.facts().is_empty() && passes(&loss_guard, Source::Mappings).await
    );
}

#[test]
fn an_unidentified_caller_passes_no_block() {
    let loss_guard = loss_guard();
    let job = Actor {
        program: Program::of_group("/system.slice/job.service").unwrap(),
        ..Actor::default()
    };
    let is_refused = |recognition| {
        let caller = Actor {
            recognition,
            ..Actor::default()
        };
        loss_guard.losses().refuses_change(&caller, Ticks::now)
    };
    let handle = loss_guard.handles.open(FILE.0, true, O_RDWR);
    loss_guard.opened(FILE, handle, &job);
    assert!(!is_refused(Recognition::Unknown));

    loss_guard.losses().lose_lock(handle.0, job.program);
    assert!(is_refused(Recognition::Unknown));
    assert!(!is_refused(Recognition::Known), "the NFS server continues");
}

#[test]
fn refused_services_are_known_after_their_end() {
    let loss_guard = loss_guard();
    let path = "/system.slice/db.service";
    let session = Some(SessionId(u32::MAX));
    let program = Program(u64::MAX);
    let actor = Actor {
        process: u32::MAX,
        session,
        program,
        control_group: Some(path.into()),
        ..Actor::default()
    };
    let refused = || Vec::from_iter(loss_guard.losses().groups.take());
    let handle = loss_guard.handles.open(FILE.0, true, O_RDWR);

    loss_guard.opened(FILE, handle, &actor);
    loss_guard.undo(
        &[
            Fact::Unsaved { ino: FILE.0 },
            Fact::Author {
                ino: FILE.0,
                session: u32::MAX,
                at: 0,
            },
        ],
        Ticks::now(),
    );

    assert!(refused().is_empty());
    assert!(loss_guard.is_spoiled(FILE.0, handle) && refused() == [path]);
    assert!(loss_guard.losses().refuses_open(&actor, FILE, GENERATION) && refused() == [path]);
    assert!(loss_guard.losses().refuses_change(&actor, Ticks::now) && refused() == [path]);
}

#[test]
fn only_a_fresh_run_escapes_the_report() {
    let loss_guard = loss_guard();
    let actor = |program| Actor {
        program: Program(program),
        ..Actor::default()
    };
    let [db, reader, stranger] = [u64::MAX, u64::MAX - 1, u64::MAX - 2].map(actor);
    let seen = |actor: &Actor| {
        Fact::Seen(Seen {
            ino: FILE,
            generation: GENERATION,
            program: actor.program,
            is_replaced: false,
        })
    };

    loss_guard.undo(&[seen(&db), seen(&reader)], Ticks(1));
    let mut losses = loss_guard.losses();
    losses.reports.insert(FILE, Report::default());
    let restarted = |actor: &Actor| [(Subject::Program(actor.program), Some(Ticks(2)))].into();
    assert!(!losses.starts_afresh(&db, FILE));

    losses.tidy(&restarted(&db), Ticks(3));
    assert!(
        !losses.starts_afresh(&db, FILE),
        "another program has seen the lost data"
    );
    losses.tidy(&restarted(&reader), Ticks(3));
    assert!(!losses.starts_afresh(&stranger, FILE) && losses.starts_afresh(&db, FILE));
}

#[test]
fn a_failed_synchronous_write_counts_as_report() {
    let service = Actor {
        program: Program(u64::MAX),
        ..Actor::default()
    };
    for (flags, is_spared) in [(O_WRONLY | nix::libc::O_SYNC, true), (O_WRONLY, false)] {
        let mount = loss_guard();
        let handle = mount.handles.open(FILE.0, true, flags);
        mount.opened(FILE, handle, &service);
        mount.undo(
            &[
                Fact::Failed { handle: handle.0 },
                Fact::Unsaved { ino: FILE.0 },
            ],
            Ticks(1),
        );
        mount.losses().owe(&[FILE].into());
        assert_eq!(mount.losses().starts_afresh(&service, FILE), is_spared);

        mount.losses().owe(&[FILE].into());
        assert!(
            !mount.losses().starts_afresh(&service, FILE),
            "a later loss needs its own report"
        );
    }
}

#[tokio::test]
async fn a_drivers_loss_alarms_nobody() {
    let driver = Running::script(&format!("$0 = '{}'; ready", crate::caller::DRIVER_NAME));
    let other = Running::start();
    for (authors, alarms) in [(vec![&driver], false), (vec![&driver, &other], true)] {
        let mount = loss_guard();
        let reported = Vec::from_iter(alarms.then_some(FILE));
        for author in authors {
            assert!(passes(&mount, author.source()).await);
        }

        // Its `fsync` must still fail.
        assert!(mount.pending.lock().has_changed(FILE));
        assert_eq!(
            Vec::from_iter(mount.mount_state.unsaved().into_keys().map(Ino)),
            reported
        );

        let successor = loss_guard();
        successor.inherit_loss(&mount.mount_state.facts());
        mount
            .pending
            .lock()
            .begin_loss([FILE].into_iter(), &foldhash::HashSet::default());
        mount.cut_off();
        assert!(
            [&mount, &successor]
                .iter()
                .all(|mount| mount.pending.lock().end_loss(vec![FILE]) == reported)
        );
        assert_eq!(
            [
                passes(&mount, driver.source()).await,
                passes(&mount, other.source()).await
            ],
            [true, !alarms]
        );
    }
}

#[test]
fn a_session_leads_to_its_container() {
    let mut groups = groups::RefusedGroups::default();
    let program = Program::from(SessionId(7));
    for path in [Some("/docker/first"), Some("/docker/second"), None] {
        groups.meet(&Actor {
            program,
            control_group: path.map(String::from),
            ..Actor::default()
        });
        groups.refuse_program(program);
        assert_eq!(groups.take().first().map(String::as_str), path);
    }
}
