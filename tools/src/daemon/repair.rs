//! `pulsar fsck`: checks a file system in use. With `--repair` it also runs `fs::repair`, and then the collector.
//!
//! Invariant: it replaces nothing while a copy is missing, since that copy may still be good.

use super::collector::Collector;
use super::node::Node;
use crate::control::{Answer, TaskAction, TaskReport};
use crate::failure::{Context, Failure, Outcome};
use crate::offline::check::{place_of, report_of};
use fs::FsError;
use fs::check::{Issue, Problem, cause};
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
        let mut found = fs.check(&mut tell(answers)).await.context(what)?;
        let (mut lines, mut repaired) = (Vec::new(), 0);
        if dry_run {
            for (ino, change) in fs.plan_repair(&found).await {
                lines.push(format!("{name}: {}: would {change}", place_of(&fs, ino).await));
            }
        } else if !found.is_clean() || self.require_all_copies(name).await.is_ok() {
            let (epoch, before) = (self.config().epoch, found.issues.len());
            self.require_all_copies(name).await?;
            // The collector would mistake inodes without an entry for lost ones.
            let _turn = Collector::turn(&fs, id, name).await?;
            let tried;
            (tried, found) = match fs.repair(found, &|| self.config().epoch == epoch, &mut tell(answers)).await {
                Err(FsError::Again) => {
                    return Err(Failure::new(format!("{}: a node or disk came or went; run it again", what())));
                }
                done => done.context(what)?,
            };
            repaired = before.saturating_sub(found.issues.len()).max(tried.iter().filter(|tried| tried.2.is_ok()).count()) as u64;
            for (ino, change, result) in tried {
                let outcome = result.map_or_else(|error| format!("failed ({})", cause(&error)), |()| "done".into());
                lines.push(format!("{name}: {}: {outcome}: {change}", place_of(&fs, ino).await));
            }
        }
        // In a dry run, the changes above would restore most of these names.
        let collects = !dry_run || lines.is_empty();
        if collects {
            let verb = if dry_run { "would go" } else { "goes" };
            for Issue { ino, problem } in &found.issues {
                if matches!(problem, Problem::Unnamed | Problem::CutOff) {
                    lines.push(format!("{name}: {}: it has no name, and {verb} to lost+found", place_of(&fs, *ino).await));
                }
            }
        }
        if collects && !found.is_clean() {
            let collected = Collector::answer(self, name, TaskAction::Start, dry_run, answers).await?;
            repaired += collected.repaired;
            lines.extend(collected.lines);
            if !dry_run {
                found = fs.check(&mut tell(answers)).await.context(what)?;
            }
        }
        let mut report = report_of(name, &fs, &found).await;
        lines.append(&mut report.lines);
        Ok(TaskReport { repaired, lines, ..report })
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
             system once 'pulsar status' names no problem with them",
            missing.into_iter().collect::<Vec<_>>().join(", ")
        )))
    }
}
