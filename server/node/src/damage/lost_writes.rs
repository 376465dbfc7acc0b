//! Records lost write-behind data and lost locks, with the paths of their files, so that
//! administrators can check them.
//!
//! Programs get `EIO`, which `sld` keeps track of. These reports are for administrators. They are
//! bounded: only some of many files are named, but all are counted.

use crate::damage::DamageTopic;
use crate::damage::loss_record::{InheritedLoss, LossRecord, Succession};
use cluster::{FsId, Layer};
use fs::{FileSystem, FsError, Ino};
use reports::events::Kind;
use reports::losses::{Cause, LockHolder, Loss, LostFile};
use reports::names::show_path;
use reports::status::reverted::cause_of;
use sld::FlushTarget;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of files of one loss that get an event.
const NAMED_MAX: usize = 100;
/// The timeout for resolving a path.
const PATH_TIME_MAX: Duration = Duration::from_secs(30);
/// How often the node looks whether a file with lost stores still exists.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// It checks that file's path less often, because this takes the tokens of all directories above.
const POLLS_PER_PATH: u64 = 5;

/// Records that a mount has lost the unwritten changes of these files. It leaves out a loss
/// that the last daemon has handed over, and the files that have just been recorded. It returns at
/// once, and the paths of the files follow as they are found.
pub fn tell(topic: &Arc<DamageTopic>, fs: &str, files: &[Ino]) {
    let inodes = BTreeSet::from_iter(files.iter().map(|ino| ino.0));
    let inherited = topic.losses.inherited.lock();
    let is_inherited = inherited.iter().any(|loss| loss.is_of(fs, &inodes));
    drop(inherited);
    if files.is_empty() || is_inherited {
        return;
    }

    let now_ms = topic.base.wall_ms();
    let listed = topic.losses.just_listed(fs, now_ms);
    let mut files = files.to_vec();
    files.retain(|ino| !listed.contains(&ino.0));
    if !files.is_empty() {
        let cause = present_cause(topic, fs);
        record(topic, loss_now(topic, cause, fs, &files));
    }
}

/// Records that programs have lost these locks, each with its file. It returns at once, and the
/// paths of the files follow as they are found.
pub fn tell_locks(topic: &Arc<DamageTopic>, fs: &str, locks: Vec<(Ino, LockHolder)>) {
    if locks.is_empty() {
        return;
    }

    let inherited = topic.losses.inherited.lock();
    let found = inherited.iter().find(|loss| loss.fs == fs);
    let inherited_cause = found.map(|loss| loss.cause);
    drop(inherited);
    let cause = inherited_cause.unwrap_or_else(|| cause_of_lost_locks(topic, fs));

    // A loss is unproved if the node only lacks the proof that nobody else has taken the locks.
    // `status` shows only a node's last loss, so such a doubt must not hide a certain loss there.
    let mut is_unproved = !cause.has_reverted() && !topic.losses.has_proved_loss();
    for ino in BTreeSet::from_iter(locks.iter().map(|(ino, _)| *ino)) {
        is_unproved &= topic.base.locks.take_unproved(ino.object());
    }

    let locks = locks
        .into_iter()
        .map(|(ino, holder)| (ino.0, holder))
        .collect();

    let now_ms = topic.base.wall_ms();
    let mut loss = Loss::of_locks(now_ms, cause, fs, locks);
    loss.is_unproved = is_unproved;
    record(topic, loss);
}

/// Records that a file could not take a program's writes to its mapped pages, unless the record has
/// that loss already. The report ends when the file is removed or replaced.
pub fn tell_stores(
    topic: &Arc<DamageTopic>,
    fs: FsId,
    ino: Ino,
    generation: Option<u64>,
    cause: Cause,
) {
    let earlier = topic.losses.lost_stores(fs, ino.0);
    let mut listed = earlier.iter().flat_map(|loss| &loss.files);
    if listed.any(|file| file.generation == generation) {
        return;
    }

    let file = LostFile {
        inode: ino.0,
        generation,
        ..LostFile::default()
    };
    let now_ms = topic.base.wall_ms();
    let name = name_of(topic, fs).unwrap_or_default();
    let loss = Loss {
        fs_id: Some(fs),
        ..Loss::of(now_ms, cause, &name, vec![file])
    };
    if let Some(loss) = topic.add_loss(loss) {
        topic.base.spawn(find_paths(topic.clone(), loss.clone()));
        topic.base.spawn(end_with_file(topic.clone(), loss));
    }
}

/// Ends the reports of lost writes to the mapped pages of a file, because a program has emptied the
/// file.
pub fn tell_emptied(topic: &DamageTopic, fs: FsId, ino: Ino) {
    for loss in topic.losses.lost_stores(fs, ino.0) {
        end_stores(topic, loss.time_ms);
    }
}

/// Takes a loss of writes to mapped pages out of the record, and raises an event about that.
/// `time_ms` identifies the loss.
fn end_stores(topic: &DamageTopic, time_ms: u64) {
    let me = topic.base.cluster.local();
    let Some(loss) = topic.losses.change(|record| record.end(me, time_ms)) else {
        return;
    };

    let fs = loss.fs.unwrap_or_default();
    for file in loss.files {
        let number = topic.base.config().inode_number(file.inode);
        let place = file.path.unwrap_or_else(|| format!("inode {number}"));
        let text = format!("{fs}: {place} was removed or replaced, so the report of its loss ends");
        topic.base.events.inform(Kind::Daemon, text);
    }
}

/// Ends a loss of writes to mapped pages once its file is gone, and keeps the file's path current
/// until then. Any node can remove or rename the file, so this polls.
pub(super) async fn end_with_file(topic: Arc<DamageTopic>, loss: Loss) {
    let Some((fs, file)) = loss.fs_id.zip(loss.files.first()) else {
        return;
    };

    let mut recorded_path = None;
    for poll in 1u64.. {
        tokio::time::sleep(POLL_INTERVAL).await;
        let listed = topic.losses.lost_stores(fs, file.inode);
        let is_still_listed = listed.iter().any(|other| other.time_ms == loss.time_ms);
        if !is_still_listed {
            return;
        }
        if !topic.base.cluster.lease_valid() {
            continue;
        }
        if is_gone_for_good(&topic, fs, file).await {
            return end_stores(&topic, loss.time_ms);
        }

        // Administrators remove what the report names, and the old name may be a sound file's now.
        if poll.is_multiple_of(POLLS_PER_PATH)
            && let Some(path) = present_path(&topic, fs, file).await
            && recorded_path.as_ref() != Some(&path)
        {
            recorded_path = Some(path.clone());
            topic
                .losses
                .change(|record| record.name(loss.time_ms, vec![Some(path)]));
        }
    }
}

/// The printable path of a file. `None` if it has none, or if the search takes too long.
async fn present_path(topic: &DamageTopic, id: FsId, file: &LostFile) -> Option<String> {
    let name = name_of(topic, id)?;
    let fs = match topic.mounts.filesystem(&name).await {
        Ok((found, fs)) if found == id => fs,
        _ => return None,
    };

    let search = tokio::time::timeout(PATH_TIME_MAX, path_of(&fs, file));
    let path = search.await.ok().flatten()?;
    Some(show_path(&path))
}

/// Whether a file is removed, and no crash can bring it back. A truncation by another node does not
/// count: this node's mounts still refuse the file, and only the report explains why.
async fn is_gone_for_good(topic: &DamageTopic, id: FsId, file: &LostFile) -> bool {
    let Some(name) = name_of(topic, id) else {
        return true;
    };
    let fs = match topic.mounts.filesystem(&name).await {
        Ok((found, fs)) if found == id => fs,
        _ => return false,
    };

    if !is_gone(&fs, file).await {
        return false;
    }

    // If the flush has failed and undone the removal, the second look finds the file again.
    let removal = [FlushTarget::Object(Ino(file.inode).object())];
    let flushed = fs.disk().flush_quietly(&removal).await;
    matches!(flushed, Ok(()) | Err(sld::DiskError::Lost)) && is_gone(&fs, file).await
}

/// The present name of a file system. `None` if it is deleted.
fn name_of(topic: &DamageTopic, id: FsId) -> Option<String> {
    let config = topic.base.config();
    config.filesystems.get(&id).map(|fs| fs.name.clone())
}

/// Whether a file is removed, or another file has its inode number now. The removal may not be
/// durable yet.
async fn is_gone(fs: &FileSystem, file: &LostFile) -> bool {
    match fs.attributes(Ino(file.inode)).await {
        Ok(found) => {
            let is_other = file.generation.is_some_and(|lost| lost != found.generation);
            is_other || found.nlink == 0
        }
        Err(error) => error == FsError::Stale,
    }
}

/// Records a loss of this node's programs, and starts the search for the paths of its files.
fn record(topic: &Arc<DamageTopic>, mut loss: Loss) {
    loss.by_revert = loss.cause.has_reverted();
    if let Some(loss) = topic.add_loss(loss) {
        topic.base.spawn(find_paths(topic.clone(), loss));
    }
}

/// Why programs lose changes or locks at this moment: a revert of the file system, or else that
/// this node was cut off.
fn present_cause(topic: &DamageTopic, fs: &str) -> Cause {
    let config = topic.base.config();
    let Some((id, _)) = config.fs_named(fs) else {
        return Cause::CutOff;
    };

    // The kernel's dirty pages and a restarted daemon's mounts report their losses only after the
    // disk has finished its revert. So a node that was up during the revert still blames it.
    let up_since = config.up_since(topic.base.cluster.local());
    let was_up_at_revert =
        topic.base.cluster.lease_valid() && config.last_revert(id).abandons(up_since);
    let follows_revert = was_up_at_revert && config.keeps_remains(id);
    if follows_revert || topic.base.sld.disk(id).is_reverting() {
        cause_of(&config, id)
    } else {
        Cause::CutOff
    }
}

/// Why programs lose locks at this moment. A mount that this daemon has taken over finds only later
/// that other nodes have taken its locks. So within the same incarnation, the end of the previous
/// daemon is the cause, and not a cut-off.
fn cause_of_lost_locks(topic: &DamageTopic, fs: &str) -> Cause {
    let cause = present_cause(topic, fs);
    let succession = *topic.losses.succession.lock();
    match succession {
        Some(takeover)
            if cause == Cause::CutOff && takeover.successor == own_incarnation(topic) =>
        {
            takeover.cause
        }
        _ => cause,
    }
}

fn own_incarnation(topic: &DamageTopic) -> cluster::Incarnation {
    let life = topic.base.config().life_of(topic.base.cluster.local());
    let cluster::config::Life(_node, incarnation) = life;
    incarnation
}

/// A loss that happens at this moment.
pub(crate) fn loss_now(topic: &DamageTopic, cause: Cause, fs: &str, files: &[Ino]) -> Loss {
    let files = files.iter().map(|ino| LostFile {
        inode: ino.0,
        ..LostFile::default()
    });
    Loss::of(topic.base.wall_ms(), cause, fs, files.collect())
}

/// A loss of an earlier daemon. The record has had it since this daemon started, and ignores the
/// report of the continuing mount.
pub struct Inherited<'a> {
    record: &'a LossRecord,
    loss: InheritedLoss,
}

impl<'a> Inherited<'a> {
    /// Hold this while the mount takes over these unsaved inodes. The locks that it reports as lost
    /// meanwhile get this cause.
    pub fn new(topic: &'a DamageTopic, fs: &str, inodes: BTreeSet<u64>, cause: Cause) -> Self {
        let loss = InheritedLoss {
            fs: fs.to_owned(),
            inodes,
            cause,
        };
        topic.losses.inherited.lock().push(loss.clone());
        *topic.losses.succession.lock() = Some(Succession {
            cause,
            successor: own_incarnation(topic),
        });
        Inherited {
            record: &topic.losses,
            loss,
        }
    }
}

impl Drop for Inherited<'_> {
    fn drop(&mut self) {
        let mut inherited = self.record.inherited.lock();
        let is_own = |loss: &InheritedLoss| loss.is_of(&self.loss.fs, &self.loss.inodes);
        if let Some(at) = inherited.iter().position(is_own) {
            inherited.remove(at);
        }
        drop(inherited);
        // An administrator may have acknowledged the loss before the mount continued.
        self.record.unblock_programs();
    }
}

/// Names the files of a loss once the cluster has admitted this node.
pub(super) async fn find_paths(topic: Arc<DamageTopic>, loss: Loss) {
    let mut views = topic.base.cluster.view();
    let recovered = views.wait_for(|view| view.member && view.recovered == Layer::Fs);
    let is_recovered = recovered.await.is_ok();
    if let Some(name) = loss.fs.as_ref().filter(|_| is_recovered)
        && let Ok((_, fs)) = topic.mounts.filesystem(name).await
    {
        name_files(&topic, &fs, &loss, PATH_TIME_MAX).await;
    }
}

/// The path of a lost file. `None` if the search fails, or if its inode now belongs to another
/// file.
async fn path_of(fs: &FileSystem, file: &LostFile) -> Option<Vec<u8>> {
    let ino = Ino(file.inode);
    // Another file may have got the number of a file whose creation was lost.
    if let Some(generation) = file.generation
        && fs.attributes(ino).await.ok()?.generation != generation
    {
        return None;
    }
    fs.path_of(ino).await.ok()?
}

/// Finds the paths of a loss's files, stores them in the record, and raises an event for each of
/// the first `NAMED_MAX`. Each lookup may take `patience`. Once one has timed out, the others do
/// not wait.
pub(crate) async fn name_files(
    topic: &DamageTopic,
    fs: &FileSystem,
    loss: &Loss,
    mut patience: Duration,
) {
    let name = loss.fs.as_deref().unwrap_or_default();
    let mut paths = Vec::new();
    for file in &loss.files {
        let lookup = tokio::time::timeout(patience, path_of(fs, file)).await;
        if lookup.is_err() {
            // The next lookup would block for the same reason.
            patience = Duration::ZERO;
        }
        let path = lookup.ok().flatten();

        if paths.len() < NAMED_MAX {
            let shown = LostFile {
                inode: fs.number_of(Ino(file.inode)),
                ..file.clone()
            };
            let text = event_text(name, &shown, path.as_deref());
            topic.base.events.warn(Kind::Lost, text);
        }
        paths.push(path.as_deref().map(show_path));
    }

    let more = loss.file_count.unwrap_or(0).saturating_sub(NAMED_MAX);
    if more > 0 {
        let what = if loss.of_locks { "locks" } else { "data" };
        topic.base.events.warn(
            Kind::Lost,
            format!("{name}: {more} more files lost {what}; see 'pulsar losses'"),
        );
    }

    topic
        .losses
        .change(|record| record.name(loss.time_ms, paths));
}

/// Describes the lost data or lock of one file, in the file system with this name.
fn event_text(name: &str, file: &LostFile, path: Option<&[u8]>) -> String {
    let (place, note) = match path {
        Some(path) => (format!("{} (inode {})", show_path(path), file.inode), ""),
        None => (format!("inode {}", file.inode), " (path unknown)"),
    };
    match file.held_by() {
        Some(holders) => format!("{name}: the lock of {holders} on {place} is lost{note}"),
        None => format!("{name}: the newest data of {place} is lost{note}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_paths_are_unambiguous() {
        let file = LostFile {
            inode: 7,
            ..LostFile::default()
        };
        assert_eq!(
            event_text("data", &file, Some(b"a/\xc3\xa4")),
            "data: the newest data of /a/ä (inode 7) is lost"
        );
        assert_eq!(
            event_text("data", &file, Some(b"a\nb\\\xff")),
            "data: the newest data of /a\\nb\\\\\\xff (inode 7) is lost"
        );
        assert_eq!(
            event_text("data", &file, None),
            "data: the newest data of inode 7 is lost (path unknown)"
        );
    }

    #[test]
    fn an_event_names_a_lost_lock() {
        let file = LostFile {
            inode: 7,
            holders: vec![LockHolder {
                pid: 9,
                command: Some("job".into()),
            }],
            ..LostFile::default()
        };
        assert_eq!(
            event_text("data", &file, Some(b"lock")),
            "data: the lock of process 9 (job) on /lock (inode 7) is lost"
        );
    }
}
