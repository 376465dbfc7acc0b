//! `pulsar fsck`: checks a file system in use. With `--repair` it also runs `fs::repair`, and then the collector.
//!
//! Invariant: it replaces nothing while a copy is missing, since that copy may still be good.

use super::collector::Collector;
use super::node::Node;
use crate::control::{Answer, TaskReport};
use crate::failure::{Context, Failure, Outcome};
use crate::offline::check::report_of;
use crate::repair;
use fs::FsError;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Reports progress to a client. A slow client may miss steps, but not the end.
fn tell(answers: &mpsc::Sender<Answer>) -> impl FnMut(&str, u64, u64) + Send {
    |text, done, total| drop(answers.try_send(Answer::Progress { text: text.into(), done, total }))
}

impl Node {
    /// Checks a file system in use, without changing anything.
    pub(super) async fn fsck(&self, name: &str, answers: &mpsc::Sender<Answer>) -> Outcome<TaskReport> {
        let (_, fs) = self.filesystem(name).await?;
        let found = fs.check(&mut tell(answers)).await.context(|| format!("cannot check {name}"))?;
        Ok(report_of(name, &fs, &found).await)
    }

    /// Repairs a file system in use, and checks it again.
    pub(super) async fn repair(
        self: &Arc<Self>,
        name: &str,
        dry_run: bool,
        answers: &mpsc::Sender<Answer>,
    ) -> Outcome<TaskReport> {
        let what = || format!("cannot repair {name}");
        let (id, fs) = self.filesystem(name).await?;
        let found = fs.check(&mut tell(answers)).await.context(what)?;
        if dry_run || (found.is_clean() && self.require_all_copies(name).await.is_err()) {
            let mut report = report_of(name, &fs, &found).await;
            report.lines.splice(..0, repair::plan(name, &fs, &found).await);
            return Ok(report);
        }
        let epoch = self.config().epoch;
        self.require_all_copies(name).await?;
        // The collector would mistake inodes without an entry for lost ones.
        let _turn = Collector::turn(&fs, id, name).await?;
        match repair::repair(name, &fs, found, &|| self.config().epoch == epoch, &mut tell(answers)).await {
            Err(FsError::Again) => Err(Failure::new(format!("{}: the cluster has changed meanwhile; run it again", what()))),
            done => done.context(what),
        }
    }

    /// Refuses if a copy of the file system is missing or out of date.
    async fn require_all_copies(&self, name: &str) -> Outcome<()> {
        let status = self.status(Vec::new()).await;
        let copies = status.mirrors.iter().filter(|mirror| mirror.fs == name).flat_map(|mirror| &mirror.copies);
        let missing: BTreeSet<&str> =
            copies.filter(|copy| copy.state != "in_sync" || !copy.reachable).map(|copy| copy.node.as_str()).collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "{name} has copies that are missing or out of date, on {}. They may still have what is damaged here. Repair the file \
             system once 'pulsar status' names no problem with them. 'pulsar balance stop' prevents further moves",
            missing.into_iter().collect::<Vec<_>>().join(", ")
        )))
    }
}
