//! `pulsar fsck --repair`: repairs damage that no copy can repair.
//!
//! It restores the entries of damaged directories (`fs::ops::repair`), and then runs the collector. It leaves files with lost
//! contents unchanged, because only their owner can decide what to do.
//!
//! Invariant: it replaces nothing while a copy is missing, since that copy may still be good.

use super::collector::Collector;
use super::losses::show_path;
use super::node::Node;
use crate::control::{Answer, TaskAction, TaskReport};
use crate::failure::{Context, Failure, Outcome};
use crate::offline::check::{paths_of, report_of};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::mpsc;

impl Node {
    /// Repairs a file system in use, and checks it again.
    ///
    /// # Errors
    /// If there is no such file system, it cannot be checked, or a copy is missing.
    pub(super) async fn repair(
        self: &Arc<Self>,
        name: &str,
        dry_run: bool,
        answers: &mpsc::Sender<Answer>,
    ) -> Outcome<TaskReport> {
        let what = || format!("cannot repair {name}");
        let (id, fs) = self.filesystem(name).await?;
        let found = self.check(name, answers).await?;
        if !dry_run && !found.is_clean() {
            self.require_all_copies(name).await?;
        }
        let damaged = &found.damaged_directories;
        let mut lines = Vec::new();
        for dir in damaged {
            let path = fs.likely_path_of(*dir).await.map_or_else(|| dir.to_string(), |path| show_path(&path));
            let done = if dry_run { "would get" } else { "gets" };
            lines.push(format!("{name}: {path} {done} its missing names back"));
        }
        let mut repaired = 0;
        if !damaged.is_empty() && !dry_run {
            // The collector would mistake inodes without an entry for lost ones.
            let turn = Collector::turn(&fs, id, name).await?;
            let mut tell = |done, total| {
                // A slow client may miss steps, but not the end.
                let _ = answers.try_send(Answer::Progress { text: "missing names".into(), done, total });
            };
            let lost = fs.lost_names(damaged, &mut tell).await.context(what)?;
            let epoch = self.config().epoch;
            self.require_all_copies(name).await?;
            for dir in damaged {
                match fs.mend_directory(*dir, &|| self.config().epoch == epoch).await {
                    Err(error) if error.is_damage() => lines.push(format!("{name}: {dir} cannot be repaired: {error}")),
                    mended => drop(mended.context(what)?),
                }
            }
            let names = fs.restore_names(damaged, &lost).await.context(what)?;
            drop(turn);
            lines.push(format!("{name}: {names} of {} missing names are back", lost.len()));
            repaired += names;
        }
        if !found.is_clean() {
            let collected = Collector::answer(self, name, TaskAction::Start, dry_run, answers).await?;
            repaired += collected.repaired;
            lines.extend(collected.lines);
        }
        let left = if dry_run || found.is_clean() { found } else { self.check(name, answers).await? };
        let mut report = report_of(name, &left, &paths_of(&fs, &left).await);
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
