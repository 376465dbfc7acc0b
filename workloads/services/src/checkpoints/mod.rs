//! Stores the checkpoints of a service with `--keep` or `--hold`, and gives the newest one to its
//! next shim.
//!
//! The journal has one whole checkpoint, and the changes of each later one. Another whole one
//! replaces it at twice that size.
//!
//! A *shim* runs the program, and its `checkpointer` in the daemon stores what the shim sends.
//! `shell` is the process of a shim.
//!
//! Invariants:
//! - The shim hears that a checkpoint is stored only when it is durable. So does a command that has
//!   called for one.
//! - The parts of a checkpoint without a commit never reach a shim.
//! - A shim hears of it if its directory may be far ahead of its checkpoint because of a revert.

pub(crate) mod checkpointer;
mod report;
pub(crate) mod shell;

use crate::journal::{Files, Journal, JournalSegment, Reader};
use crate::messages::figures::Phase;
use crate::messages::shim::{Commit, FromShim, OUTDATED_MARK, Opening, Part, Pipe, Stage, ToShim};
use crate::reason::Reason;
use crate::store::Store;
use crate::world::reverts::may_have_lost_checkpoints;
use bytes::Bytes;
use checkpointer::Checkpointer;
use cluster::{Config, Epoch};
use failure::{Context, Outcome};
use reports::events::Kind;
use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The size that the changes may have beyond that of a whole checkpoint.
const CHANGES_BYTES: u64 = 16 << 20;
/// The pause after an error of the journal.
const RETRY: Duration = Duration::from_secs(2);
/// The pause after a connection that has not begun with a greeting.
const HELLO_RETRY: Duration = Duration::from_millis(50);
/// After a failure, the checkpointer refuses checkpoints at most this long for a lack of space.
const FULL_POOL_PAUSE_MAX: Duration = Duration::from_secs(600);
/// A checkpoint counts as failing when it is this much later than announced.
const LATE: Duration = Duration::from_secs(60);
/// The resource group's record has the time of the last checkpoint with this precision.
const PRECISION_S: u64 = 3;

impl From<Stage> for Phase {
    fn from(stage: Stage) -> Phase {
        match stage {
            Stage::Unborn => Phase::Unknown,
            Stage::Alive => Phase::Running,
            Stage::Done => Phase::Done,
        }
    }
}

/// A checkpoint that has failed. Each attempt that does not fit takes the last space from other
/// programs.
struct FailedCheckpoint {
    why: String,
    /// The space that it has taken in vain.
    bytes: u64,
    at: Instant,
}

impl FailedCheckpoint {
    /// Whether the pool still has little more free space than the checkpoint took in vain.
    async fn lasts(&self, store: &Store) -> bool {
        let is_short = |space: fs::StatFs| {
            space.available * u64::from(space.block_size) < self.bytes + self.bytes / 4
        };
        self.at.elapsed() < FULL_POOL_PAUSE_MAX && store.fs().stat_fs().await.is_ok_and(is_short)
    }
}

/// Serves each shim of a service in turn.
pub(crate) async fn attend(checkpointer: Checkpointer) -> Infallible {
    let mut failed_checkpoint = None;
    loop {
        let mut pipe = checkpointer.attach().await;
        let (born, stage) = match pipe.from.recv().await {
            Some(FromShim::Hello(born, stage)) => (born, stage),
            _ => {
                sleep(HELLO_RETRY).await;
                continue;
            }
        };
        if born != checkpointer.service.born {
            let _ = pipe.to.send(ToShim::Obsolete).await;
            while pipe.from.recv().await.is_some() {}
            continue;
        }

        checkpointer.report(|inside| inside.phase = stage.map_or(Phase::Restoring, Phase::from));
        let mut unfinished = 0;
        let Err(error) = Box::pin(serve(
            &checkpointer,
            &mut pipe,
            stage.is_none(),
            &mut failed_checkpoint,
            &mut unfinished,
        ))
        .await
        else {
            checkpointer.report(|inside| inside.phase = Phase::Unknown);
            continue;
        };

        drop(pipe);
        failed_checkpoint = Some(FailedCheckpoint {
            why: error.message.clone(),
            bytes: unfinished,
            at: Instant::now(),
        });

        let mut trouble = None;
        checkpointer.report(|inside| match &inside.phase {
            Phase::Restoring => inside.phase = Phase::Stuck(Reason::CannotRestore(error.message)),
            Phase::Unknown => inside.phase = Phase::Stuck(Reason::NoFirstCheckpoint(error.message)),
            _ => trouble = Some(error.message),
        });
        if let Some(why) = trouble {
            note_trouble(&checkpointer, why);
        }
        sleep(RETRY).await;
    }
}

/// Reads a part, with the epoch in which it was stored. The records of older daemons name no epoch,
/// and count as stored in the first.
async fn next_part(reader: &mut Reader<'_>) -> Outcome<Option<(Part, Epoch)>> {
    let Some(record) = reader.next().await? else {
        return Ok(None);
    };
    let (part, rest) = postcard::take_from_bytes(&record)
        .context(|| "a newer version has written its checkpoint".into())?;
    Ok(Some((part, postcard::from_bytes(rest).unwrap_or_default())))
}

/// Returns the newest commit as a shim must get it, and the numbers of the records of all complete
/// checkpoints.
async fn survey(
    reader: &mut Reader<'_>,
    config: &Config,
) -> Outcome<(Option<Commit>, Vec<Range<usize>>)> {
    let mut newest = None;
    let mut complete = Vec::new();
    let mut first = 0;
    let mut number = 0;
    while let Some((part, epoch)) = next_part(reader).await? {
        if part.opening.is_some() {
            first = number;
        }
        number += 1;
        if let Some(mut commit) = part.commit {
            if may_have_lost_checkpoints(config, epoch) {
                commit.manifest = [&commit.manifest[..], OUTDATED_MARK].concat().into();
            }
            newest = Some(commit);
            complete.push(first..number);
        }
    }
    Ok((newest, complete))
}

/// Returns when the connection has ended. `unfinished` counts the bytes since the last commit.
async fn serve(
    checkpointer: &Checkpointer,
    pipe: &mut Pipe,
    must_begin: bool,
    failed_checkpoint: &mut Option<FailedCheckpoint>,
    unfinished: &mut u64,
) -> Outcome<()> {
    let node = &checkpointer.services.node;
    let store = Store::wait_for(node, &checkpointer.service).await?;
    // The store fails after the next revert, so this configuration has all that matter.
    let config = node.config();
    let key = checkpointer.service.data_key();
    let is_held = || checkpointer.is_held();
    let files = Files::open(&store, &key).await?;
    let mut reader = files.read().await?;
    let (newest, complete) = survey(&mut reader, &config).await?;
    let seed = node.base.wall_clock() ^ (u64::from(checkpointer.term.0) << 32);
    let mut journal = reader.into_journal(&is_held, seed).await?;

    if must_begin {
        begin(checkpointer, &files, newest, &complete, pipe).await?;
    }

    let calls = &checkpointer.services.calls;
    let mut draft = None;
    let mut due = None;
    let mut committed = journal.bytes();
    let mut inbox = calls.open(&checkpointer.service.name, checkpointer.term);
    let mut callers = Vec::new();
    loop {
        let message = tokio::select! {
            biased;
            message = pipe.from.recv() => message,
            Some(caller) = inbox.recv() => {
                if callers.is_empty() {
                    let _ = pipe.to.send(ToShim::Checkpoint).await;
                }
                callers.push(caller);
                continue;
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                note_trouble(checkpointer, "the next one is overdue".into());
                due = None;
                continue;
            }
        };
        match message {
            None | Some(FromShim::Hello(..) | FromShim::Member(_)) => return Ok(()),
            Some(FromShim::Begun) => due = Some(Instant::now() + LATE),
            Some(FromShim::Restored(stage)) => {
                note_restore(checkpointer, stage);
                if stage == Stage::Alive {
                    *failed_checkpoint = None;
                }
            }
            Some(FromShim::Trouble(why)) => {
                checkpointer.report(|inside| inside.phase = Phase::Running);
                note_trouble(checkpointer, why);
                due = None;
                callers.clear();
            }
            Some(FromShim::Part(part)) => {
                due = due.map(|due: Instant| due.max(Instant::now() + LATE));

                forget_failure(failed_checkpoint, &part, &store).await;
                if let Some(FailedCheckpoint { why, .. }) = failed_checkpoint {
                    if part.commit.is_some() {
                        let _ = pipe.to.send(ToShim::Refused(why.clone())).await;
                    }
                    continue;
                }

                *unfinished += bytes_of(&part);
                let storing = store_part(&mut journal, &mut draft, &part, config.epoch);
                if let Err(error) = Box::pin(storing).await {
                    abandon(checkpointer, journal, committed).await;
                    return Err(error);
                }

                let Some(commit) = part.commit else { continue };
                committed = journal.bytes();
                *unfinished = 0;
                let _ = pipe.to.send(ToShim::Stored(next_opening(&journal))).await;

                due = commit.next_in.map(|time| Instant::now() + 2 * time + LATE);
                note_commit(checkpointer, commit);
                for caller in callers.drain(..) {
                    calls.answer(&caller, Bytes::new());
                }
            }
        }
    }
}

/// Tells a new shim where its program begins, and sends it the newest checkpoint.
async fn begin(
    checkpointer: &Checkpointer,
    files: &Files<'_>,
    newest: Option<Commit>,
    complete: &[Range<usize>],
    pipe: &Pipe,
) -> Outcome<()> {
    let _ = pipe.to.send(ToShim::Begin(newest.clone())).await;
    match newest {
        None => checkpointer.report(|inside| inside.phase = Phase::Unknown),
        Some(commit) => send_pieces(files.read().await?, complete, commit, pipe).await?,
    }
    Ok(())
}

/// Forgets the last failure if `part` opens a checkpoint that may fit.
async fn forget_failure(failed: &mut Option<FailedCheckpoint>, part: &Part, store: &Store) {
    let Some(last) = failed.as_ref().filter(|_| part.opening.is_some()) else {
        return;
    };

    // A checkpoint of one part fits into the space that a failure gives back. It may say that the
    // program is done.
    if part.commit.is_some() || !Box::pin(last.lasts(store)).await {
        *failed = None;
    }
}

/// Frees the parts after the last commit. Those of a checkpoint that does not fit would keep the
/// pool full.
async fn abandon(checkpointer: &Checkpointer, journal: Journal<'_>, committed: u64) {
    if let Err(error) = Box::pin(journal.abandon(committed)).await {
        let service = &checkpointer.service.name;
        tracing::warn!(%service, %error, "cannot free a failed checkpoint yet");
    }
}

fn bytes_of(part: &Part) -> u64 {
    part.pieces
        .iter()
        .map(|piece| piece.bytes.len() as u64)
        .sum()
}

/// Asks for a whole checkpoint once the changes have outgrown the last whole one.
fn next_opening(journal: &Journal<'_>) -> Opening {
    if journal.bytes() > 2 * journal.base_bytes() + CHANGES_BYTES {
        Opening::Whole
    } else {
        Opening::Changes
    }
}

async fn send_pieces(
    mut reader: Reader<'_>,
    complete: &[Range<usize>],
    commit: Commit,
    pipe: &Pipe,
) -> Outcome<()> {
    let mut number = 0;
    for records in complete {
        while number < records.end
            && let Some((part, _)) = next_part(&mut reader).await?
        {
            if records.contains(&number) {
                let _ = pipe
                    .to
                    .send(ToShim::Part(Part {
                        pieces: part.pieces,
                        ..Part::default()
                    }))
                    .await;
            }
            number += 1;
        }
    }

    let _ = pipe
        .to
        .send(ToShim::Part(Part {
            commit: Some(commit),
            ..Part::default()
        }))
        .await;
    Ok(())
}

/// `draft` is the segment of a whole checkpoint that has no commit yet.
async fn store_part(
    journal: &mut Journal<'_>,
    draft: &mut Option<JournalSegment>,
    part: &Part,
    epoch: Epoch,
) -> Outcome<()> {
    let writer = journal.writer;
    // Older daemons ignore the bytes after the part.
    let record = postcard::to_vec(&(part, epoch));
    let record = record.context(|| "cannot encode a checkpoint".into())?;
    if part.opening.is_some() && draft.take().is_some() {
        writer.free(journal.draft()).await?;
    }

    if part.opening == Some(Opening::Whole) {
        *draft = Some(journal.draft());
    }

    let Some(segment) = draft else {
        return journal.append(&record).await;
    };

    writer.add(segment, &record).await?;
    if let Some(whole) = draft.take_if(|_| part.commit.is_some()) {
        journal.switch(whole).await?;
        writer.free(journal.draft()).await?;
    }
    Ok(())
}

fn note_trouble(checkpointer: &Checkpointer, why: String) {
    let name = &checkpointer.service.name;
    let events = checkpointer.services.node.events();
    checkpointer.report(|inside| {
        if inside.trouble.replace(why.clone()).is_none() {
            let text = format!("the checkpoints of service {name} fail: {why}");
            events.add_about(Some(name.to_string()), Kind::CheckpointFailed, true, text);
        }
    });
}

fn note_restore(checkpointer: &Checkpointer, stage: Stage) {
    // The program is again one whose checkpoint has worked.
    checkpointer.report(|inside| {
        inside.phase = stage.into();
        inside.trouble = None;
    });
}

fn note_commit(checkpointer: &Checkpointer, commit: Commit) {
    let now = checkpointer.services.node.base.date_s();
    checkpointer.report(|inside| {
        inside.trouble = None;
        inside.libraries = Some(commit.libraries);
        let recent = inside
            .checkpoint_at
            .filter(|last| last.abs_diff(now) < PRECISION_S);
        inside.checkpoint_at = (commit.stage != Stage::Unborn).then(|| recent.unwrap_or(now));
        inside.phase = commit.stage.into();
    });
}
