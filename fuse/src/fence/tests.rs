use super::losses::{BAR_TIME, Subject};
use super::*;
use crate::caller::{Census, SessionId};
use crate::outlive::ledger::{Report, Seen};
use crate::requests::handles::Handles;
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
        let script = format!("$| = 1; sub ready {{ print qq($$\\n); <STDIN>; exit }} {script}; <STDIN>");
        let mut command = Command::new("setsid");
        let mut child =
            command.args(["perl", "-MPOSIX", "-e", &script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let ready = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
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

/// The part of a mount that the fence needs.
struct Mount {
    fence: Arc<Fence>,
    ledger: Arc<Ledger>,
    handles: Handles,
}

impl std::ops::Deref for Mount {
    type Target = Arc<Fence>;

    fn deref(&self) -> &Arc<Fence> {
        &self.fence
    }
}

impl Mount {
    fn with(ledger: Ledger) -> Mount {
        let (facts, ledger) = (ledger.facts(), Arc::new(ledger));
        let (fence, handles) =
            (Arc::new(Fence::new(&ledger, &Arc::default(), Arc::new(|_| false))), Handles::new(ledger.clone()));
        handles.restore(None, &facts);
        fence.restore(&facts);
        fence.undo(&facts, Ticks::now());
        facts.into_iter().filter(|fact| fact.is_pending()).for_each(|fact| ledger.erase(fact));
        Mount { fence, ledger, handles }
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
        self.may_read(&*self.actor(thread).await, FILE, GENERATION).await
    }

    fn survey_after(&self, time: Ticks) {
        self.survey_at(Ticks(Ticks::now().0 + time.0), &mut Default::default());
    }

    fn reasons(&self) -> Vec<(u32, BarReason, Option<Ino>, bool)> {
        self.barred().into_iter().map(|program| (program.pid, program.reason, program.ino, program.was_refused)).collect()
    }
}

/// Runs a call that changes the contents of `FILE`. `meanwhile` happens while it waits.
async fn change_after(fence: &Arc<Fence>, source: Source, meanwhile: impl FnOnce()) -> Result<(), FsError> {
    let author = fence.admit(source, FILE, Some(GENERATION)).await?;
    meanwhile();
    author.may_commit().then(|| author.committed(&[FILE.object()], CommitMark(1))).ok_or(FsError::Refused)
}

async fn passes(fence: &Arc<Fence>, source: Source) -> bool {
    change_after(fence, source, || ()).await.is_ok()
}

/// Runs a call that changes only the attributes or the entries of `FILE`.
async fn touch(fence: &Arc<Fence>, source: Source, replaced: Option<Ino>) {
    let author = fence.admit(source, FILE, None).await.unwrap();
    replaced.into_iter().for_each(|ino| author.replaces(ino, GENERATION));
    author.committed(&[FILE.object()], CommitMark(1));
}

fn after_crash(mount: &Mount) -> Mount {
    let next = Mount::with(mount.ledger.reopen().unwrap());
    next.declared_dead();
    next
}

fn fence() -> Mount {
    Mount::with(Ledger::create().unwrap())
}

#[tokio::test]
async fn a_loss_bars_only_its_authors() {
    let (fence, careful, careless) = (fence(), Running::start(), Running::start());
    let unknown = Source::Thread(Thread(0));
    assert!(passes(&fence, careful.source()).await);
    fence.synced(FILE, CommitMark(1));
    assert!(passes(&fence, Source::Synchronous(careful.thread())).await);
    touch(&fence, careless.source(), None).await;
    assert!(passes(&fence, unknown).await);
    assert_eq!(change_after(&fence, careless.source(), || fence.cut_off()).await, Err(FsError::Refused));
    assert!(passes(&fence, careful.source()).await && passes(&fence, unknown).await);
    assert_eq!(fence.reasons(), [(careless.0.id(), BarReason::UndoneChange, Some(FILE), true)]);
    assert_eq!(fence.barred()[0].name, "perl");
    fence.acknowledge();
    assert!(passes(&fence, careless.source()).await);
}

#[tokio::test]
async fn a_bar_outlives_daemons_not_its_session() {
    let (first, program) = (fence(), Running::start());
    assert!(passes(&first, program.source()).await);
    let last = after_crash(&after_crash(&after_crash(&first)));
    last.survey_after(Ticks(10 * BAR_TIME.0));
    assert!(!passes(&last, program.source()).await, "no time ends a bar that has refused nothing");
    drop(program);
    last.survey_after(Ticks(1));
    assert_eq!(last.ledger.facts(), []);
}

#[tokio::test]
async fn a_later_session_inherits_no_bar() {
    let (fence, before, program) = (fence(), Ticks::now().0 - 1, Running::start());
    fence.restore(&[Fact::Barred { session: program.0.id(), at: before, ino: FILE }]);
    assert!(passes(&fence, program.source()).await);
}

/// semantics.md: "The bar ends 10 s after its first refusal, but each process that lived at the loss gets one error."
#[tokio::test]
async fn a_bar_ends_after_its_first_error() {
    let (fence, program) = (fence(), Running::script("fork or ready"));
    let sleeper = Source::Thread(program.1);
    assert!(passes(&fence, program.source()).await);
    fence.cut_off();
    assert!(!passes(&fence, program.source()).await);
    fence.survey_after(Ticks(BAR_TIME.0 / 10));
    assert!(!passes(&fence, program.source()).await);
    fence.survey_after(BAR_TIME);
    let fence = after_crash(&fence);
    assert!(passes(&fence, program.source()).await);
    assert_eq!([passes(&fence, sleeper).await, passes(&fence, sleeper).await], [false, true]);
}

/// semantics.md: "No program silently sees a file go back."
#[tokio::test]
async fn a_loss_spoils_its_file_for_witnesses() {
    for crashes in [false, true] {
        let (mut fence, [writer, reader, idle, stranger]) = (fence(), [(); 4].map(|()| Running::start()));
        let (read, log) = (fence.open(reader.thread(), FILE, O_RDONLY).await, fence.open(writer.thread(), FILE, O_WRONLY).await);
        let (both, other) = (fence.open(idle.thread(), FILE, O_RDWR).await, fence.open(idle.thread(), OTHER, O_RDWR).await);
        fence.close(FILE, fence.open(stranger.thread(), FILE, O_RDONLY).await);
        assert!(passes(&fence, writer.source()).await);
        fence.close(FILE, read);
        if crashes {
            fence = after_crash(&fence);
        } else {
            fence.cut_off();
        }
        assert!(fence.is_spoiled(FILE.0, both) && !fence.is_spoiled(FILE.0, log) && !fence.is_spoiled(OTHER.0, other));
        assert!(!fence.reads(stranger.thread()).await, "it could share memory with the idle program");
        fence.close(FILE, both);
        let fence = after_crash(&fence);
        fence.survey_after(Ticks(1000 * BAR_TIME.0));
        for (program, reads) in [(&writer, false), (&reader, false), (&idle, false), (&stranger, true)] {
            assert_eq!(fence.reads(program.thread()).await, reads, "{crashes}");
            assert_eq!(fence.reasons().contains(&(program.0.id(), BarReason::SpoiledFile, Some(FILE), true)), !reads);
        }
        assert!(fence.may_read(&*fence.actor(writer.thread()).await, FILE, GENERATION + 1).await, "that is another file");
        fence.losses().emptied(FILE);
        assert!(fence.reads(writer.thread()).await);
    }
}

#[tokio::test]
async fn only_lost_contents_stop_readers() {
    let (fence, program) = (fence(), Running::start());
    let [read, replaced] =
        [fence.open(program.thread(), FILE, O_RDONLY).await, fence.open(program.thread(), OTHER, O_RDONLY).await];
    touch(&fence, program.source(), Some(OTHER)).await;
    fence.cut_off();
    assert!(!fence.is_spoiled(FILE.0, read) && !fence.is_spoiled(OTHER.0, replaced) && fence.reads(program.thread()).await);
    assert!(!fence.may_read(&*fence.actor(program.thread()).await, OTHER, GENERATION).await, "its name leads to old contents");
}

/// PostgreSQL makes a session for each connection. A supervisor also makes sessions, but runs other programs in them.
#[tokio::test]
async fn a_forked_session_belongs_to_its_parent() {
    let exec = "exec 'perl', '-e', '$| = 1; print qq($$\\n); <STDIN>'";
    for (child, parent_reads) in [("ready", false), (exec, true)] {
        let (fence, server) = (fence(), Running::script(&format!("fork or do {{ setsid; {child} }}")));
        assert!(passes(&fence, Source::Thread(server.1)).await);
        fence.cut_off();
        assert_eq!((fence.reads(server.1).await, fence.reads(server.thread()).await), (false, parent_reads));
        assert_eq!(Census::default().members(SessionId(server.1.0).into()).len(), 1);
    }
}

#[test]
fn a_restarted_service_is_no_witness() {
    let (fence, program) = (fence(), Program(u64::MAX));
    fence.restore(&[Fact::Witness { ino: FILE, generation: 0, program, at: Ticks(50) }]);
    let stays = [50, 51].map(|since| {
        fence.losses().tidy(&[(Subject::Program(program), Some(Ticks(since)))].into(), Ticks(60));
        fence.losses().has_subjects()
    });
    assert_eq!(stays, [true, false]);
}

/// semantics.md: "The lock's program can change nothing until it has closed the lock's file."
#[tokio::test]
async fn a_lost_lock_bars_until_its_close() {
    let (fence, job, waiter) = (fence(), Running::start(), Running::start());
    let (locked, waiting) = (fence.open(job.thread(), OTHER, O_RDONLY).await, fence.open(waiter.thread(), OTHER, O_WRONLY).await);
    // The process that took the lock has ended, as `flock 9` does.
    let fence = after_crash(&fence);
    fence.lose_locks(&[OTHER].into(), &[(locked, LostLock::new(OTHER, 0))]);
    let fence = after_crash(&fence);
    assert!(!passes(&fence, job.source()).await && passes(&fence, waiter.source()).await);
    assert!(fence.is_spoiled(OTHER.0, locked) && fence.is_spoiled(OTHER.0, waiting));
    fence.survey_after(Ticks(2 * BAR_TIME.0));
    assert!(!passes(&fence, job.source()).await);
    assert_eq!(fence.reasons(), [(job.0.id(), BarReason::LostLock, Some(OTHER), true)]);
    let again = fence.open(job.thread(), OTHER, O_RDWR).await;
    fence.close(OTHER, locked);
    assert!(passes(&fence, job.source()).await && !fence.is_spoiled(OTHER.0, again));
}

#[tokio::test]
async fn a_free_user_keeps_the_pages() {
    let (fence, barred, free) = (fence(), Running::start(), Running::start());
    let (mapped, shared) = (fence.open(barred.thread(), FILE, O_RDWR).await, fence.open(free.thread(), FILE, O_RDWR).await);
    fence.mapped(FILE.0, mapped.0, barred.thread());
    fence.restore(&[Fact::Barred { session: barred.0.id(), at: Ticks::now().0, ino: OTHER }]);
    assert!(passes(&fence, Source::Mappings).await);
    fence.close(FILE, shared);
    assert!(!passes(&fence, Source::Mappings).await);
    assert_eq!([(); 2].map(|()| fence.drop_pages(FILE, GENERATION)), [true, false], "further pages are the same loss");
    fence.acknowledge();
    assert!(fence.is_spoiled(FILE.0, mapped) && fence.reads(barred.thread()).await);
}

#[tokio::test]
async fn handles_of_a_retired_generation_fail() {
    let (fence, nobody) = (fence(), Thread(0));
    let (old, other) = (fence.open(nobody, FILE, O_RDWR).await, fence.open(nobody, OTHER, O_RDWR).await);
    fence.drop_pages(FILE, 0);
    let (last, new) = (fence.handles.last_opened(), fence.open(nobody, FILE, O_RDWR).await);
    fence.retire(FILE, last);
    assert!(fence.is_spoiled(FILE.0, old) && !fence.is_spoiled(FILE.0, new) && !fence.is_spoiled(OTHER.0, other));
    assert!(fence.reads(nobody).await, "the new file has lost nothing");
    fence.lose_locks(&[FILE].into(), &[]);
    fence.retire(FILE, last);
    assert!(fence.is_spoiled(FILE.0, new), "a late retirement undoes no loss");
    [old, new].into_iter().for_each(|handle| fence.close(FILE, handle));
    assert!(!fence.has_spoiled(FILE.0));
}

#[tokio::test]
async fn each_writer_gets_one_loss_report() {
    let (fence, nobody) = (fence(), Thread(0));
    let (one, two) = (fence.open(nobody, FILE, O_WRONLY).await, fence.open(nobody, FILE, O_WRONLY).await);
    let (reader, other) = (fence.open(nobody, FILE, O_RDONLY).await, fence.open(nobody, OTHER, O_WRONLY).await);
    (0..2).for_each(|_| fence.losses().owe(&[FILE].into()));
    let later = fence.open(nobody, FILE, O_WRONLY).await;
    let sent = |handle: FileHandle| fence.losses().owed.remove(&handle.0).is_some();
    assert_eq!([reader, one, one, later, other, two, two].map(sent), [false, true, false, false, false, true, false]);
    fence.losses().owe(&[FILE].into());
    fence.close(FILE, one);
    assert_eq!([one, two, later].map(sent), [false, true, true]);
}

/// These are the words that version 0.3.0 writes.
#[tokio::test]
async fn an_older_ledger_keeps_its_losses() {
    let (ledger, [barred, author]) = (Ledger::create().unwrap(), [(); 2].map(|()| Running::start()));
    let ([unlocked, later, both], now) = ([1 << 4, 2 << 4, 3 << 4 | 9], Ticks::now().0);
    let open = [[2, unlocked, OTHER.0, 0, 0], [2, later, OTHER.0, 0, 0], [2, both, FILE.0, 0, 0], [6, OTHER.0, 1, 0, 0]];
    let lost = [[12, barred.0.id().into(), now, 0, 0], [11, FILE.0, author.0.id().into(), now, 0], [8, FILE.0, 0, 0, 0]];
    open.into_iter().chain(lost).for_each(|words| ledger.note(Fact::decode(words).unwrap()));
    let fence = after_crash(&Mount::with(ledger));
    let spoiled =
        [(OTHER, unlocked), (OTHER, later), (FILE, both)].map(|(ino, handle)| fence.is_spoiled(ino.0, FileHandle(handle)));
    assert_eq!(spoiled, [true, false, true]);
    assert!(!passes(&fence, barred.source()).await && !passes(&fence, author.source()).await);
    assert!(
        fence.ledger.facts().iter().any(|fact| fact.encode()[..3] == [6, FILE.0, 3]),
        "that version finds the spoiled handle"
    );
}

#[tokio::test]
async fn only_a_death_stops_killed_programs() {
    for (is_killed, is_declared_dead) in [(true, true), (true, false), (false, true)] {
        for by_mapping in [false, true] {
            let (fence, program) = (fence(), Running::start());
            fence.mapped(FILE.0, 1, program.thread());
            let source = if by_mapping { Source::Mappings } else { program.source() };
            let mut program = Some(program);
            let changed = change_after(&fence, source, || {
                program.take_if(|_| is_killed);
                if is_declared_dead {
                    fence.declared_dead();
                }
            });
            assert_eq!(changed.await.is_err(), is_killed && is_declared_dead, "{is_killed} {is_declared_dead} {by_mapping}");
        }
    }
}

#[tokio::test]
async fn a_survivor_keeps_an_unchanged_file() {
    for (changed, survives, is_written) in [(5, true, true), (6, true, false), (5, false, false)] {
        let (fence, killed, survivor) = (fence(), Running::start(), Running::start());
        let time = |seconds| Time { seconds, nanos: 0 };
        [&killed, &survivor].into_iter().for_each(|program| _ = fence.mapped(FILE.0, 1, program.thread()));
        fence.stamp(FILE, time(5));
        let fence = after_crash(&fence);
        // The second time is that of this node's own write.
        [changed, 7].into_iter().for_each(|seconds| fence.stamp(FILE, time(seconds)));
        let _survivor = Some(survivor).filter(|_| survives);
        drop(killed);
        assert_eq!(fence.are_pages_spared(FILE), is_written, "{changed} {survives}");
    }
}

#[tokio::test]
async fn a_write_that_outlives_its_thread_fails() {
    let (fence, gone) = (fence(), Running::start().source());
    assert!(passes(&fence, gone).await);
    fence.declared_dead();
    assert!(!passes(&fence, gone).await);
}

#[tokio::test]
async fn stores_after_the_return_outlive_a_kill() {
    let (fence, old, new) = (fence(), Running::start(), Running::start());
    fence.mapped(FILE.0, 1, old.thread());
    let fence = after_crash(&fence);
    fence.mapped(FILE.0 + 1, 2, new.thread());
    drop((old, new));
    assert!(!passes(&fence, Source::Mappings).await && !fence.has_dead_mapper(Ino(FILE.0 + 1)));
    (0..=WARY_ROUNDS).for_each(|_| fence.calm_down());
    assert!(fence.ledger.facts().is_empty() && passes(&fence, Source::Mappings).await);
}

#[test]
fn refused_services_are_known_after_their_end() {
    let (fence, path) = (fence(), "/system.slice/db.service");
    let (session, program) = (Some(SessionId(u32::MAX)), Program(u64::MAX));
    let actor = Actor { process: u32::MAX, session, program, control_group: Some(path.into()), is_of_service: false };
    let refused = || Vec::from_iter(fence.losses().groups.take());
    let handle = fence.handles.open(FILE.0, true, O_RDWR);
    fence.opened(FILE, handle, &actor);
    fence.undo(&[Fact::Unsaved { ino: FILE.0 }, Fact::Author { ino: FILE.0, session: u32::MAX, at: 0 }], Ticks::now());
    assert!(refused().is_empty());
    assert!(fence.is_spoiled(FILE.0, handle) && refused() == [path]);
    assert!(fence.losses().refuses_open(&actor, FILE, GENERATION) && refused() == [path]);
    assert!(fence.losses().refuses_change(&actor, Ticks::now) && refused() == [path]);
}

#[test]
fn only_a_fresh_run_escapes_the_report() {
    let fence = fence();
    let actor = |program| Actor { program: Program(program), ..Actor::default() };
    let [db, reader, stranger] = [u64::MAX, u64::MAX - 1, u64::MAX - 2].map(actor);
    let seen = |actor: &Actor| Fact::Seen(Seen { ino: FILE, generation: GENERATION, program: actor.program, is_replaced: false });
    fence.undo(&[seen(&db), seen(&reader)], Ticks(1));
    let mut losses = fence.losses();
    losses.reports.insert(FILE, Report::default());
    let restarted = |actor: &Actor| [(Subject::Program(actor.program), Some(Ticks(2)))].into();
    assert!(!losses.starts_afresh(&db, FILE));
    losses.tidy(&restarted(&db), Ticks(3));
    assert!(!losses.starts_afresh(&db, FILE), "another program has seen the lost data");
    losses.tidy(&restarted(&reader), Ticks(3));
    assert!(!losses.starts_afresh(&stranger, FILE) && losses.starts_afresh(&db, FILE));
}
