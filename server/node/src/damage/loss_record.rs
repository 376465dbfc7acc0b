//! Keeps this node's record of losses: in memory, in the state directory, and in step with the
//! other nodes.
//!
//! A *note* is a loss that another process has left for the next daemon. A node's *mark* is its
//! last loss and the time up to which its losses are acknowledged. All nodes know all marks.
//!
//! Invariants:
//! - The record has the losses of earlier daemons before this one answers a command.
//! - A note disappears only after the record with its loss is durable.
//! - A node that is away during a loss or an acknowledgement hears of it when it returns.

use crate::base::host::Host;
use crate::base::questions::{Heard, LossesReply};
use crate::damage::DamageTopic;
use crate::damage::lost_writes::{end_with_file, find_paths};
use crate::health::Save;
use cluster::config::{Command, PoolCommand};
use cluster::{BoxFuture, FsId, NodeId, VecSet, watch};
use failure::{Context, Outcome};
use parking_lot::Mutex;
use reports::events::Kind;
use reports::losses::{Blocklist, Cause, Loss, LossReport, Marks, Record};
use reports::status::facts::NodeFacts;
use reports::status::{BlockedStatus, SCHEMA_VERSION, node_name};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The name of the record in the state directory.
pub const RECORD_FILE: &str = "losses.json";
/// The delay before the daemon tries again to write the record, or to reach a node.
const RETRY: Duration = Duration::from_secs(3);
/// How long a caller waits for the state directory.
const SAVE_TIME_MAX: Duration = Duration::from_secs(3);

/// The record, and what follows from its changes.
#[derive(Default)]
pub(crate) struct LossRecord {
    record: Mutex<Record>,
    /// This node, from the moment at which it loads the record.
    me: OnceLock<NodeId>,
    changed: watch::Sender<()>,
    /// Stores the file. It is set once this record contains everything that the file had.
    host: OnceLock<Arc<dyn Host>>,
    /// Removes the notes that the file does not contain yet. The writer of the file holds this
    /// lock.
    remove_notes: Arc<tokio::sync::Mutex<Option<BoxFuture<'static, ()>>>>,
    blocklist: OnceLock<Weak<dyn Blocklist>>,
    /// The recorded losses that mounts are about to report again.
    pub(super) inherited: Mutex<Vec<InheritedLoss>>,
    pub(super) succession: Mutex<Option<Succession>>,
}

/// The unsaved inodes that an earlier daemon has left to a mount.
#[derive(Clone)]
pub(super) struct InheritedLoss {
    pub fs: String,
    pub inodes: BTreeSet<u64>,
    pub cause: Cause,
}

impl InheritedLoss {
    /// Whether this loss has exactly these inodes of this file system.
    pub(super) fn is_of(&self, fs: &str, inodes: &BTreeSet<u64>) -> bool {
        self.fs == fs && self.inodes == *inodes
    }
}

/// The takeover of the previous daemon's mounts.
#[derive(Clone, Copy)]
pub(super) struct Succession {
    /// How that daemon has ended.
    pub cause: Cause,
    pub successor: cluster::Incarnation,
}

impl LossRecord {
    /// The last loss of each node, and the time up to which its losses are acknowledged.
    pub(crate) fn marks(&self) -> Marks {
        self.record.lock().marks().clone()
    }

    /// Whether this node has an unacknowledged loss that is certain. A lock that is lost only
    /// because the node cannot prove that nobody else took it does not count.
    pub(super) fn has_proved_loss(&self) -> bool {
        self.record.lock().own().any(|loss| !loss.is_unproved)
    }

    /// The inodes whose loss was recorded a moment ago. See [`Record::just_listed`].
    pub(super) fn just_listed(&self, fs: &str, now_ms: u64) -> BTreeSet<u64> {
        self.record.lock().just_listed(fs, now_ms)
    }

    /// This node's losses of writes to the mapped pages of the files with this inode number.
    pub(super) fn lost_stores(&self, fs: FsId, inode: u64) -> Vec<Loss> {
        self.record.lock().lost_stores(fs, inode).cloned().collect()
    }

    /// Changes the record, and wakes the tasks that save it and tell the other nodes.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Record) -> T) -> T {
        let result = change(&mut self.record.lock());
        self.changed.send_replace(());
        result
    }

    /// Lets the blocked programs continue, unless this node has a loss that is not acknowledged.
    pub(super) fn unblock_programs(&self) {
        let has_open_losses = |me: &NodeId| self.record.lock().open_count(*me) > 0;
        if self.me.get().is_some_and(has_open_losses) {
            return;
        }
        if let Some(blocklist) = self.blocklist.get().and_then(Weak::upgrade) {
            blocklist.lift();
        }
    }

    /// Makes the record durable, and then removes the notes from which it has taken losses. It does
    /// nothing until the old record is loaded.
    async fn write(&self) -> io::Result<()> {
        let Some(host) = self.host.get().cloned() else {
            return Ok(());
        };

        let mut remove_notes = self.remove_notes.clone().lock_owned().await;
        let text = serde_json::to_vec(&*self.record.lock())?;
        // The lock must outlast a caller that gives up, or an older record could replace a newer
        // one.
        let writing = tokio::spawn(async move {
            host.write_vital(RECORD_FILE, text).await?;
            if let Some(removal) = remove_notes.take() {
                removal.await;
            }
            Ok(())
        });
        writing.await?
    }

    /// Like `write`, with a time limit. The daemon keeps trying after a failure.
    pub(crate) async fn save(&self) -> Outcome<()> {
        let written = timeout(SAVE_TIME_MAX, self.write())
            .await
            .unwrap_or_else(|late| Err(late.into()));
        let saved =
            written.context(|| format!("cannot write {RECORD_FILE} in the state directory"));
        saved.inspect_err(|failure| tracing::warn!("{failure}"))
    }
}

/// Reads the record of the last daemon. A node that has never written one has no losses.
fn read_record(host: &dyn Host) -> io::Result<Record> {
    match host.read(RECORD_FILE) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Record::default()),
        Err(error) => Err(error),
    }
}

/// Lists the blocked programs of each file system once: in the last of its losses that can block
/// programs.
fn add_blocked_programs(losses: &mut [Loss], blocklist: &dyn Blocklist) {
    let can_block = |loss: &Loss| {
        !loss.is_of_mirrors() && !loss.cause.is_of_stores() && loss.cause != Cause::Repair
    };
    let mut seen_filesystems = BTreeSet::new();
    for loss in losses.iter_mut().rev().filter(|loss| can_block(loss)) {
        loss.blocked = match &loss.fs {
            Some(fs) if seen_filesystems.insert(fs.clone()) => blocklist.blocked(fs),
            _ => Vec::new(),
        };
    }
}

impl DamageTopic {
    /// Lets the blocked programs continue, unless this node has a loss that is not acknowledged.
    pub fn unblock_programs(&self) {
        self.losses.unblock_programs();
    }

    /// Connects the record to the mounts that block programs.
    pub fn set_blocklist(&self, blocklist: Weak<dyn Blocklist>) {
        let _ = self.losses.blocklist.set(blocklist);
    }

    /// Loads the record, and starts the tasks that save and share it. `name` is this node's name.
    /// `found` has the losses that other processes have noted, each with a key that prevents a
    /// duplicate. `remove_notes` runs once the record has them durably.
    pub async fn keep_losses(
        self: &Arc<Self>,
        name: &str,
        found: Vec<(String, Loss)>,
        remove_notes: BoxFuture<'static, ()>,
    ) {
        let mut found: Vec<_> = found
            .into_iter()
            .map(|(key, loss)| (Some(key), loss))
            .collect();
        let mut record = read_record(&*self.base.host).unwrap_or_else(|error| {
            tracing::warn!("cannot read {RECORD_FILE} in the state directory: {error}");
            let unknown = Loss {
                time_ms: self.base.wall_ms(),
                cause: Cause::Unknown,
                ..Loss::default()
            };
            found.push((None, unknown));
            Record::default()
        });

        let _ = self.losses.me.set(self.base.cluster.local());
        // Other nodes may have told this daemon of their losses already.
        self.losses.change(|in_memory| {
            record.merge(self.base.cluster.local(), in_memory.marks());
            *in_memory = record;
        });

        let has_found_any = !found.is_empty();
        for (key, loss) in found {
            self.add_loss_as(name, loss, key);
        }
        *self.losses.remove_notes.lock().await = Some(remove_notes);

        let _ = self.losses.host.set(self.base.host.clone());
        if has_found_any {
            // A mount erases the loss from its mount state when it continues.
            let _ = self.losses.save().await;
        }

        self.follow_recorded_files();
        self.base.spawn(self.clone().write_losses());
        self.base.spawn(self.clone().spread_losses());
    }

    /// Searches for the paths that the record lacks. Also watches each file that has lost writes to
    /// its mapped pages, because that loss ends when the file is removed.
    fn follow_recorded_files(self: &Arc<Self>) {
        let unnamed = Vec::from_iter(self.losses.record.lock().unnamed().cloned());
        for loss in unnamed {
            self.base.spawn(find_paths(self.clone(), loss));
        }

        let own = Vec::from_iter(self.losses.record.lock().own().cloned());
        for loss in own.into_iter().filter(|loss| loss.cause.is_of_stores()) {
            self.base.spawn(end_with_file(self.clone(), loss));
        }
    }

    /// Saves the record before the daemon exits. If that fails, it returns this node's losses,
    /// which need another place.
    pub async fn save_losses(&self) -> Option<Vec<Loss>> {
        let is_saved = self.losses.marks().is_empty() || self.losses.save().await.is_ok();
        (!is_saved).then(|| self.losses.record.lock().own().cloned().collect())
    }

    /// Whether the automatic collector and trims must leave a file system alone, because its blocks
    /// may hold parts of files that a revert has lost. After `pulsar recover`, and in a cluster
    /// without the safeguards, only the record of losses knows that.
    pub(crate) fn keeps_remains(&self, fs: FsId) -> bool {
        if self.base.config().keeps_remains(fs) {
            return true;
        }
        let marks = self.losses.marks();
        marks.open().any(|(_, loss)| loss.cause.has_reverted())
    }

    /// Acknowledges all reverted mirrors. Returns whether there were any.
    async fn acknowledge_reverts(&self) -> Outcome<bool> {
        let config = self.base.config();
        let has_any = config
            .filesystems
            .keys()
            .any(|fs| config.has_unacknowledged_loss(*fs));
        if has_any {
            let command = Command::Pool(PoolCommand::Acknowledge(config.epoch));
            self.base.propose(command).await?;
        }
        Ok(has_any)
    }

    /// Records a loss of this node, and reports it as an event. Returns it as recorded.
    pub(crate) fn add_loss(&self, loss: Loss) -> Option<Loss> {
        let name = node_name(&self.base.config(), self.base.cluster.local());
        self.add_loss_as(&name, loss, None)
    }

    /// Records a loss under this node's `name`, and reports it as an event. Returns it as recorded,
    /// or `None` if the record has had a loss with the same `key`.
    fn add_loss_as(&self, name: &str, loss: Loss, key: Option<String>) -> Option<Loss> {
        let loss = self
            .losses
            .change(|record| record.add(self.base.cluster.local(), name, loss, key))?;
        self.base.events.warn(Kind::Lost, loss.what());
        Some(loss)
    }

    /// Adds what another node knows of losses and acknowledgements.
    pub(crate) fn hear_of_losses(&self, theirs: &Marks) {
        let mut record = self.losses.record.lock();
        let before = record.marks().clone();
        let me = self.base.cluster.local();
        let open_before = record.open_count(me);
        record.merge(me, theirs);

        let is_news = *record.marks() != before;
        let is_acknowledged = record.open_count(me) < open_before;
        drop(record);
        if is_acknowledged {
            self.losses.unblock_programs();
        }

        if is_news {
            self.losses.changed.send_replace(());
        }
    }

    /// Writes the record after each change, until that succeeds. The first write reserves its
    /// space, so it happens even if there are no losses.
    async fn write_losses(self: Arc<Self>) {
        let mut changes = self.losses.changed.subscribe();
        loop {
            while let Err(error) = self.losses.write().await {
                self.health.note_save(Save::Losses, Some(error.to_string()));
                sleep(RETRY).await;
            }
            self.health.note_save(Save::Losses, None);
            let _ = changes.changed().await;
        }
    }

    /// Shares the marks with the other nodes after each change of the record, and in each new
    /// epoch. It tries again while a node gives no answer.
    async fn spread_losses(self: Arc<Self>) {
        let mut changes = self.losses.changed.subscribe();
        let mut views = self.base.cluster.view();
        while views.wait_for(|view| view.member).await.is_ok() {
            let epoch = self.base.config().epoch;
            let has_reached_all = self.losses.marks().is_empty() || self.share_losses().await;
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                _ = views.wait_for(|view| view.config.epoch != epoch) => {}
                () = sleep(RETRY), if !has_reached_all => {}
            }
        }
    }

    /// Learns the losses and acknowledgements that the running nodes know, and sends the sum to
    /// those that lack a part of it. Returns whether all have answered.
    pub async fn share_losses(&self) -> bool {
        let up: Vec<NodeId> = self.base.config().up().into_iter().collect();
        let answers = self.base.ask::<NodeFacts>(&up, ()).await;
        for facts in answers.values() {
            self.hear_of_losses(&facts.damage.loss_marks);
        }

        let marks = self.losses.marks();
        let behind: Vec<NodeId> = answers
            .iter()
            .filter(|(_, facts)| facts.damage.loss_marks != marks)
            .map(|(node, _)| *node)
            .collect();
        let heard = self.base.ask::<Heard>(&behind, marks).await;
        heard.len() == behind.len() && answers.len() == up.len()
    }

    /// This node's losses, with the programs that they block.
    pub(crate) fn local_losses(&self) -> Vec<Loss> {
        let me = self.base.cluster.local();
        let record = self.losses.record.lock();
        let unlisted = record.unlisted_stores(me).into_iter();
        let mut losses: Vec<Loss> = unlisted.chain(record.own()).cloned().collect();
        drop(record);

        if let Some(blocklist) = self.losses.blocklist.get().and_then(Weak::upgrade) {
            add_blocked_programs(&mut losses, &*blocklist);
        }
        losses
    }

    /// The programs that this node's mounts refuse, for the status.
    pub(super) fn local_blocked(&self) -> Vec<BlockedStatus> {
        let Some(blocklist) = self.losses.blocklist.get().and_then(Weak::upgrade) else {
            return Vec::new();
        };

        let config = self.base.config();
        let name = node_name(&config, self.base.cluster.local());
        let names = config.filesystems.values().map(|fs| fs.name.as_str());
        let blocked_by_fs = names.map(|fs| (fs, blocklist.blocked(fs)));
        BlockedStatus::sum_up(&name, blocked_by_fs)
    }

    /// The report of `pulsar losses`: the unacknowledged losses of all nodes, and the files with
    /// lost blocks. For a node that gives no answer, it has only the last loss.
    pub async fn all_losses(&self) -> LossReport {
        let me = self.base.cluster.local();
        let is_current = self.base.cluster.lease_valid();
        let mut up = VecSet::new();
        if is_current {
            self.share_losses().await;
            up = self.base.config().up();
        }

        let marks = self.losses.marks();
        let others: Vec<NodeId> = marks
            .open()
            .map(|(node, _)| node)
            .filter(|node| *node != me && up.contains(node))
            .collect();
        let mut answers = self.base.ask::<LossesReply>(&others, ()).await;
        let mut report = LossReport {
            schema_version: SCHEMA_VERSION,
            current: is_current,
            ..LossReport::default()
        };

        for (node, last) in marks.open() {
            let listed = if node == me {
                Some(self.local_losses())
            } else {
                answers.remove(&node).map(|facts| facts.losses)
            };
            if listed.is_none() {
                report.silent.push(last.node.clone());
            }

            // A node that has lost its record knows only its mark, from the others.
            match listed {
                Some(losses) if !losses.is_empty() => report.items.extend(losses),
                _ => report.items.push(last.clone()),
            }
        }

        // The records name inodes by internal keys. The report shows the numbers that programs see.
        let config = self.base.config();
        for file in report.items.iter_mut().flat_map(|loss| &mut loss.files) {
            file.inode = config.inode_number(file.inode);
        }

        report.items.sort();
        let lost_blocks = self.all_lost_blocks().await;
        report.damaged = self.damaged_files(lost_blocks.runs()).await;
        report
    }

    /// Acknowledges all losses that the reachable nodes know. Returns the text for the
    /// administrator.
    pub async fn acknowledge_losses(&self) -> Outcome<String> {
        self.base.until_member().await?;
        let has_reverted = self.acknowledge_reverts().await?;
        let mut lines = self.acknowledge_record().await?;
        if lines.is_empty() && has_reverted {
            lines.push("acknowledged the accepted loss".into());
        }
        lines.extend(self.acknowledge_lost_blocks().await?.map(String::from));

        if !lines.is_empty() {
            Ok(lines.join("\n"))
        } else if self.base.is_in_majority() {
            Ok("there are no losses to acknowledge".into())
        } else {
            Ok(
                "this node knows no losses, but it is outside the majority; ask another node"
                    .into(),
            )
        }
    }

    /// Acknowledges the losses in the nodes' records. Returns a line of text for each node that had
    /// any.
    async fn acknowledge_record(&self) -> Outcome<Vec<String>> {
        self.share_losses().await;
        let acknowledged = self.losses.change(Record::acknowledge);
        self.losses.unblock_programs();
        if acknowledged.is_empty() {
            return Ok(Vec::new());
        }

        self.base
            .events
            .inform(Kind::Daemon, "an administrator has acknowledged all losses");
        self.share_losses().await;
        self.losses.save().await?;

        let lines = acknowledged
            .iter()
            .map(|loss| format!("acknowledged, with all earlier losses of that node: {loss}"));
        Ok(lines.collect())
    }
}
