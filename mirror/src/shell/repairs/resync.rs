//! Brings copies on this node's disks up to date after they missed writes.
//!
//! The copy already gets every new write. Other blocks can differ only if their version, here or at
//! the source, is recent. A version is recent if its epoch is the one in which the copy was last in
//! sync, or a later one. So it is enough to compare tags, and only blocks that differ are
//! transferred.
//!
//! Invariants:
//! - Resync never overwrites a block that was written since the copy came back with a source's
//!   older contents.
//! - It never destroys an intact block in favour of one that no source can read (`unreadable`).
//! - A copy is reported as in sync only after everything that was found is durable here.
//! - Resync copies no version that is still uncertain. The copy gets such a version from its
//!   writer, like all others.
//! - The work can be interrupted at any time: blocks that were copied no longer differ. The next
//!   epoch continues at the same place, as long as that is safe (`progress`).
//!
//! This file chooses the order of the copies, and reports them. `pipeline` works on one copy.

mod blocks;
mod differences;
mod pipeline;
pub(crate) mod source_damage;
mod unreadable;

use crate::events::MirrorEvent;
use crate::message::{Reply, Request};
use crate::server::governor::Chore;
use crate::shell::client::Client;
use crate::shell::client::inquiry::Inquiry;
use crate::shell::client::sources::Source;
use crate::shell::server::Copy;
use crate::shell::server::admission::resync_chore;
use crate::shell::server::progress::Job;
use crate::shell::tasks::parallel;
use cluster::config::MemberState;
use cluster::{BoxFuture, Command, DiskId, Epoch, Layer, MirrorId, VecMap, View};
use parking_lot::Mutex;
use source_damage::SourceDamage;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

/// Maximum time, roughly, that finished copies wait for others to be reported with them.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// The same if the mirror is not at its last copy, and the disk has further work. Each report costs
/// all resyncs the blocks that they have fetched but not yet written.
const REPORT_AT_LEISURE: Duration = Duration::from_secs(60);
/// Maximum time that a resync waits for the layers above to recover, so that it does not compete
/// with them. Programs wait for those layers, but nobody waits for the resync.
const OTHERS_FIRST: Duration = Duration::from_secs(1);
/// Maximum time that a disk waits for the sizes of its copies' sources.
const SURVEY_MAX: Duration = Duration::from_secs(1);
/// Number of these sizes that a disk asks for at once.
const SURVEYS_PARALLEL: usize = 32;
/// A copy lets the others of its disk pass after this many failures. One lost session must not put
/// an urgent copy behind them.
const TRIES_IN_A_ROW: u64 = 3;
/// Pause before a retry.
const RETRY: Duration = Duration::from_millis(50);

/// The resync of one copy in one epoch.
struct Work<'a> {
    client: &'a Client,
    view: &'a View,
    source_damage: &'a SourceDamage,
    mirror: MirrorId,
    disk: DiskId,
    copy: Copy,
    since: Epoch,
    job: Job,
    chore: Chore,
    /// The copies in sync, in the order in which the resync asks them.
    sources: Vec<Source>,
    failures: u64,
}

impl<'a> Work<'a> {
    /// `None` if the copy needs no resync.
    fn new(
        client: &'a Client,
        view: &'a View,
        source_damage: &'a SourceDamage,
        mirror: MirrorId,
        disk: DiskId,
        copy: Copy,
    ) -> Option<Work<'a>> {
        let MemberState::Syncing { since } = copy.state else {
            return None;
        };

        Some(Work {
            client,
            view,
            source_damage,
            mirror,
            disk,
            copy,
            since,
            job: Job::of(&view.config, mirror, disk)?,
            chore: resync_chore(&view.config, mirror)?,
            sources: client.reachable(view, mirror, mirror.0),
            failures: 0,
        })
    }

    fn inquiry(&self) -> Inquiry<'a> {
        self.client.inquiry(self.view, self.mirror)
    }

    fn scanned(&self) -> u32 {
        self.client.server.progress.place(self.job).agreed
    }

    /// Whether the copy may have a block's tag without its contents, because its disk has failed.
    fn is_doubtful(&self) -> bool {
        let is_new = self.view.config.background.is_new(self.mirror, self.disk);
        let has_lost_records = self.copy.disk.with(|core| core.is_doubtful);
        self.since == Epoch(0) && (!is_new || has_lost_records)
    }

    /// Counts the blocks that the copy lacks at least, for the time to the end.
    async fn survey(&self) {
        let Some(source) = self.sources.first() else {
            return;
        };
        let request = Request::Space {
            mirror: self.mirror,
        };
        let Some((Reply::Space(theirs), _)) = self.inquiry().ask(source.disk, request).await else {
            return;
        };

        let lacking = self.copy.free_blocks().saturating_sub(theirs.free);
        let is_exact = self.since == Epoch(0) && !self.is_doubtful();
        self.client
            .server
            .progress
            .expect(self.view, self.job, lacking, is_exact);
    }
}

/// The end of an attempt.
struct Ended {
    /// The copy, if it is up to date.
    copy: Option<(MirrorId, DiskId)>,
    /// How long the next report may wait for further copies.
    patience: Duration,
}

/// What the resyncs of this node's disks share.
struct Shared {
    began: Instant,
    disks: usize,
    /// The number of these resyncs that read from each disk.
    readers: Mutex<VecMap<DiskId, u32>>,
}

/// Resyncs all copies here that need it, on all disks at once. The caller drops this future when a
/// newer epoch begins.
pub(crate) async fn resync(client: &Client, view: &Arc<View>, source_damage: &SourceDamage) {
    let mend_sources = source_damage.mend(client, view);
    tokio::join!(resync_copies(client, view, source_damage), mend_sources);
}

async fn resync_copies(client: &Client, view: &Arc<View>, source_damage: &SourceDamage) {
    client.server.adopt();
    let mut queues = VecMap::<DiskId, Vec<Work<'_>>>::new();
    for (mirror, disk, copy) in client.server.copies() {
        if !copy.disk.is_faulted()
            && let Some(work) = Work::new(client, view, source_damage, mirror, disk, copy)
        {
            let since = work.since;
            let _ = client.events.send(MirrorEvent::ResyncStarted {
                mirror,
                disk,
                since,
            });
            queues.entry(disk).or_default().push(work);
        }
    }
    if queues.is_empty() {
        return;
    }

    let mut views = client.cluster.view();
    let recovered = views.wait_for(|now| now.epoch() > view.epoch() || now.recovered >= Layer::Fs);
    let _ = tokio::time::timeout(OTHERS_FIRST, recovered).await;

    let shared = Shared {
        began: Instant::now(),
        disks: queues.len(),
        readers: Mutex::default(),
    };
    let (ended, endings) = mpsc::channel(shared.disks);
    let mut loops: Vec<BoxFuture<'_, ()>> = vec![Box::pin(report_all(client, view, endings))];
    for (_, queue) in queues {
        loops.push(Box::pin(resync_disk(queue, &shared, ended.clone())));
    }
    drop(ended);
    parallel(usize::MAX, loops).await;
}

/// Resyncs the copies of one disk, one after the other.
async fn resync_disk(mut queue: Vec<Work<'_>>, shared: &Shared, ended: mpsc::Sender<Ended>) {
    let mut surveys: Vec<BoxFuture<'_, ()>> = Vec::new();
    for work in &queue {
        surveys.push(Box::pin(work.survey()));
    }
    // A source that does not answer must not delay the copies that have other sources.
    let _ = tokio::time::timeout(SURVEY_MAX, parallel(SURVEYS_PARALLEL, surveys)).await;

    while let Some(mut work) = shared.take_next(&mut queue) {
        if work.failures > 0 {
            sleep(RETRY).await;
        }
        let was_finished = work.scanned() == work.copy.blocks;
        let result = pipeline::run(&work, shared).await;
        shared.release(&work);

        let Work {
            mirror,
            disk,
            chore,
            ..
        } = work;
        if let Some(copied) = result {
            tracing::info!("{mirror} on {disk} is up to date: {copied} blocks copied");
            let _ = work.client.events.send(MirrorEvent::ResyncFinished {
                mirror,
                disk,
                copied,
            });
        } else if !work.copy.disk.is_faulted() {
            work.failures += 1;
            queue.push(work);
        }

        // A copy that an earlier epoch has finished waits for no others, or frequent epochs would
        // delay it for good. Nor does any copy wait for one that fails.
        let patience = if was_finished || result.is_none() {
            RETRY
        } else if chore == Chore::Rescue || queue.is_empty() {
            REPORT_AFTER
        } else {
            REPORT_AT_LEISURE
        };
        let ending = Ended {
            copy: result.map(|_| (mirror, disk)),
            patience,
        };
        let _ = ended.send(ending).await;
    }
}

impl Shared {
    /// Takes the most urgent copy of a disk. Among equals, it takes one whose source is idle.
    fn take_next<'a>(&self, queue: &mut Vec<Work<'a>>) -> Option<Work<'a>> {
        let mut readers = self.readers.lock();
        let load = |source: &Source| readers.get(&source.disk).copied().unwrap_or(0);
        let (next, _) = queue.iter().enumerate().min_by_key(|(_, work)| {
            let scanned = work.scanned();
            let has_rest = scanned < work.copy.blocks;
            let least_load = work.sources.iter().map(load).min();
            (
                work.failures / TRIES_IN_A_ROW,
                has_rest,
                work.chore,
                scanned == 0,
                least_load,
            )
        })?;

        let mut work = queue.remove(next);
        work.sources.sort_by_key(load);
        if let Some(source) = work.sources.first() {
            *readers.entry(source.disk).or_default() += 1;
        }
        Some(work)
    }

    fn release(&self, work: &Work<'_>) {
        if let Some(source) = work.sources.first()
            && let Some(readers) = self.readers.lock().get_mut(&source.disk)
        {
            *readers -= 1;
        }
    }
}

/// Reports the finished copies. Each report starts a new epoch, so it waits for further copies.
async fn report_all(client: &Client, view: &View, mut endings: mpsc::Receiver<Ended>) {
    while let Some(first) = endings.recv().await {
        let mut done = Vec::from_iter(first.copy);
        let mut due = Instant::now() + first.patience;
        while !done.is_empty() {
            if let Ok(Some(next)) = timeout_at(due, endings.recv()).await {
                done.extend(next.copy);
                due = due.min(Instant::now() + next.patience);
            } else {
                report(client, view, &mut done).await;
                sleep(RETRY).await;
            }
        }
    }
}

/// Reports copies as in sync. Copies that could not be recorded stay in the list.
async fn report(client: &Client, view: &View, done: &mut Vec<(MirrorId, DiskId)>) {
    let revision = client.cluster.view().borrow().config.revision();
    client.lull_everywhere(revision).await;

    match client
        .cluster
        .propose(Command::MembersSynced {
            copies: done.clone(),
            epoch: view.epoch(),
        })
        .await
    {
        Ok(_) => done.clear(),
        Err(e) => tracing::warn!(
            "{} copies are up to date, but that could not be recorded yet: {e}",
            done.len()
        ),
    }
}
