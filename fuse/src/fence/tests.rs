use super::*;
use fs::Author;
use fs::FsError;
use std::process::{Child, Command};

const FILE: Ino = Ino(1 << 32 | 7);

/// A process that leads a session.
struct Program(Child);

impl Program {
    fn start() -> Program {
        let program = Program(Command::new("setsid").args(["sleep", "600"]).spawn().unwrap());
        while program.thread().program().as_deref() != Some("sleep") {
            std::thread::sleep(Duration::from_millis(1));
        }
        program
    }

    fn thread(&self) -> Thread {
        Thread(self.0.id())
    }

    fn source(&self) -> Source {
        Source::Thread(self.thread())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs a call that changes `FILE`. `meanwhile` happens while it waits.
async fn change_after(fence: &Arc<Fence>, source: Source, meanwhile: impl FnOnce()) -> Result<(), FsError> {
    let author = fence.admit(source, FILE).await?;
    meanwhile();
    author.may_commit().then(|| author.committed(CommitMark(1))).ok_or(FsError::Refused)
}

async fn passes(fence: &Arc<Fence>, source: Source) -> bool {
    change_after(fence, source, || ()).await.is_ok()
}

fn after_crash(fence: &Fence) -> Arc<Fence> {
    let ledger = Arc::new(fence.ledger.reopen().unwrap());
    let next = Arc::new(Fence::new(&ledger));
    next.restore(&ledger.facts());
    next.declared_dead();
    next
}

fn fence() -> Arc<Fence> {
    Arc::new(Fence::new(&Arc::new(Ledger::create().unwrap())))
}

#[tokio::test]
async fn a_loss_bars_only_its_authors() {
    let (fence, careful, careless) = (fence(), Program::start(), Program::start());
    let unknown = Source::Thread(Thread(0));
    assert!(passes(&fence, careful.source()).await);
    fence.saved(FILE);
    assert!(passes(&fence, Source::Synchronous(careful.thread())).await);
    assert!(passes(&fence, careless.source()).await && passes(&fence, unknown).await);
    assert_eq!(change_after(&fence, careless.source(), || fence.undone(FILE)).await, Err(FsError::Refused));
    assert!(passes(&fence, careful.source()).await && passes(&fence, unknown).await);
    let pid = careless.0.id();
    assert_eq!(Vec::from_iter(fence.barred().into_iter().map(|p| (p.session, p.pid, p.name))), [(pid, pid, "sleep".into())]);
    fence.lift_bars();
    assert!(passes(&fence, careless.source()).await);
}

#[tokio::test]
async fn a_bar_outlives_daemons_not_its_session() {
    let (first, program) = (fence(), Program::start());
    assert!(passes(&first, program.source()).await);
    let restarted = fence();
    restarted.restore(&after_crash(&after_crash(&first)).ledger.facts());
    let last = after_crash(&restarted);
    last.drop_ended_sessions();
    assert!(!passes(&last, program.source()).await);
    drop(program);
    (0..2).for_each(|_| last.drop_ended_sessions());
    assert_eq!(last.ledger.facts(), []);
}

#[tokio::test]
async fn a_later_session_inherits_no_bar() {
    let (fence, before, program) = (fence(), Ticks::now().0 - 1, Program::start());
    fence.restore(&[Fact::Barred { session: program.0.id(), at: before }]);
    assert!(passes(&fence, program.source()).await);
}

#[tokio::test]
async fn only_a_death_stops_killed_programs() {
    for (is_killed, is_declared_dead) in [(true, true), (true, false), (false, true)] {
        for by_mapping in [false, true] {
            let (fence, program) = (fence(), Program::start());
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
async fn a_write_that_outlives_its_thread_fails() {
    let (fence, gone) = (fence(), Program::start().source());
    assert!(passes(&fence, gone).await);
    fence.declared_dead();
    assert!(!passes(&fence, gone).await);
}

#[tokio::test]
async fn stores_after_the_return_outlive_a_kill() {
    let (fence, old, new) = (fence(), Program::start(), Program::start());
    fence.mapped(FILE.0, 1, old.thread());
    let fence = after_crash(&fence);
    fence.mapped(FILE.0 + 1, 2, new.thread());
    drop((old, new));
    assert!(!passes(&fence, Source::Mappings).await && !fence.has_dead_mapper(Ino(FILE.0 + 1)));
    (0..=WARY_ROUNDS).for_each(|_| fence.calm_down());
    assert!(passes(&fence, Source::Mappings).await && fence.ledger.facts().is_empty());
}
