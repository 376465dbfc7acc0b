//! Guards a restore while the cluster is below [`Level::GUARDS`], and so has no records.
//!
//! The hold of the running work keeps other restores of this version out of the whole file system.
//! Tags keep the snapshots, because each version obeys them, and they outlast a crash. A tag has no
//! space for a path, so it has a digest, and only a restore of the same path ends it.

// Window rc.4: its log has no records of restores, so this whole file stands in for them.

use crate::snapshots::SnapshotTopic;
use crate::snapshots::holds::SnapshotHold;
use crate::snapshots::restores::Entry;
use cluster::config::{Level, RestoreEnd, RestoreRecord, RetentionCommand, SnapshotPoint, Work};
use cluster::{FsId, VecSet};
use failure::Outcome;
use reports::rules::restore_tags::{SAVED, SOURCE, left_behind};

/// The holds of one running restore.
pub(super) struct Tagged {
    fs: FsId,
    tag: String,
    hold: SnapshotHold,
    /// The source, unless an interrupted attempt has tagged it already.
    newly_tagged: Option<SnapshotPoint>,
}

/// Whether a restore has set this tag, on its source or on the snapshot that saves the present.
pub(crate) fn is_tag_of_restore(tag: &str) -> bool {
    tag.trim_start_matches(SAVED).starts_with(SOURCE)
}

/// The tag that a restore of `path` puts on its source. It ends in a digest of the path.
fn tag_of(path: &str) -> String {
    let digest = blake3::hash(path.as_bytes()).to_hex();
    format!("{SOURCE}{digest:.16}")
}

/// Makes one attempt to begin a restore: it holds the source, checks that no other restore of the
/// file system is running, and tags the source.
pub(super) async fn enter(
    topic: &SnapshotTopic,
    fs: FsId,
    record: &RestoreRecord,
) -> Outcome<Entry> {
    let blocked = || Entry::Blocked("another restore of this file system is running".into());
    let Some(hold) = topic.hold_snapshot_alone(fs, record.source, Work::Restore) else {
        return Ok(blocked());
    };

    // The log orders the holds of two rivals, so at least one of them sees the other.
    topic.record_holds(fs).await;
    let config = topic.base.config();
    let unrecorded = config.unrecorded_restores(fs);
    let has_rival = unrecorded.iter().any(|(life, _)| *life != record.life);
    // If the level has risen meanwhile, the next attempt makes a record.
    if config.level >= Level::GUARDS || has_rival {
        return Ok(blocked());
    }

    let tag = tag_of(&record.path);
    let mut tags = config.retention_of(fs).tags_of(record.source);
    let is_new = !tags.any(|present| present == tag);
    add_tag(topic, fs, record.source, tag.clone()).await?;
    Ok(Entry::Tagged(Tagged {
        fs,
        tag,
        hold,
        newly_tagged: is_new.then_some(record.source),
    }))
}

async fn add_tag(
    topic: &SnapshotTopic,
    fs: FsId,
    number: SnapshotPoint,
    tag: String,
) -> Outcome<()> {
    topic
        .change_retention(fs, RetentionCommand::Hold([number].into(), tag))
        .await
}

/// Takes a tag from those snapshots that have it, and that `is_meant` accepts.
async fn release(
    topic: &SnapshotTopic,
    fs: FsId,
    tag: &str,
    is_meant: impl Fn(SnapshotPoint) -> bool,
) -> Outcome<()> {
    let mut numbers = VecSet::new();
    for (number, present) in &topic.base.config().retention_of(fs).tags {
        if present == tag && is_meant(*number) {
            numbers.insert(*number);
        }
    }
    if numbers.is_empty() {
        return Ok(());
    }
    topic
        .change_retention(fs, RetentionCommand::Release(numbers, tag.into()))
        .await
}

/// Removes the tags that any attempt to restore a path has set.
pub(super) async fn release_path(topic: &SnapshotTopic, fs: FsId, path: &str) -> Outcome<()> {
    let tag = tag_of(path);
    release(topic, fs, &format!("{SAVED}{tag}"), |_| true).await?;
    release(topic, fs, &tag, |_| true).await
}

impl Tagged {
    /// Tags the snapshot in which the restore has saved the present.
    pub(super) async fn keep_saved(
        &mut self,
        topic: &SnapshotTopic,
        saved: SnapshotPoint,
    ) -> Outcome<()> {
        add_tag(topic, self.fs, saved, format!("{SAVED}{}", self.tag)).await
    }

    /// Gives up the hold on the source. A restore that has changed nothing also removes its tag
    /// from the source, unless an earlier attempt had set that.
    pub(super) async fn end(self, topic: &SnapshotTopic, end: RestoreEnd) -> Outcome<()> {
        if end == RestoreEnd::Untouched {
            let is_own = |number| Some(number) == self.newly_tagged;
            release(topic, self.fs, &self.tag, is_own).await?;
        }
        drop(self.hold);
        topic.record_holds(self.fs).await;
        Ok(())
    }
}

/// Removes the tags of the interrupted restores from the snapshots `sources`. Returns whether there
/// were any.
pub(super) async fn acknowledge(
    topic: &SnapshotTopic,
    fs: FsId,
    sources: &VecSet<SnapshotPoint>,
) -> Outcome<bool> {
    let mut tags = left_behind(&topic.base.config(), fs);
    tags.retain(|(number, _)| sources.contains(number));
    for (source, tag) in &tags {
        release(topic, fs, &format!("{SAVED}{tag}"), |_| true).await?;
        release(topic, fs, tag, |number| number == *source).await?;
    }
    Ok(!tags.is_empty())
}
