//! The checks at the end of every run.

use super::stack::Stack;
use super::world::{PATIENCE, World};
use cluster::config::Level;
use mirror::{Tag, Version};
use std::time::Duration;

/// Number of blocks that are compared at a time.
const RUN: u32 = 4096;

/// A cluster is at rest if its configuration stays the same for this long. A trim needs two looks,
/// 10 s apart.
const REST: Duration = Duration::from_secs(25);

impl World {
    /// Ends a run: makes everything durable, and checks that all copies are equal and that there is
    /// no damage.
    ///
    /// # Errors
    /// If a check fails. The message describes the problem.
    pub async fn finish(&mut self) -> Result<(), String> {
        for node in self.up() {
            let Some(fs) = self.fs(node) else { continue };
            // If the node lost changes when it was cut off, the first sync may report that.
            let synced = async {
                if fs.sync().await.is_err() {
                    fs.sync().await
                } else {
                    Ok(())
                }
            };
            let synced = tokio::time::timeout(PATIENCE, synced).await;
            let synced =
                synced.map_err(|_| format!("the last sync on n{} does not finish", node + 1))?;

            synced.map_err(|e| format!("the last sync on n{}: {e}", node + 1))?;
            if let Some(stack) = self.stack(node) {
                stack.node.sld().check_invariants();
            }
        }

        self.check_files().await?;
        // A disk that hung during the sync has left its mirrors, and must catch up first.
        self.until("all copies are in sync", World::in_sync).await?;
        for machine in &self.nodes {
            *machine.host.level.lock() = Level::OWN;
        }

        self.until_newest_level().await?;

        // The last fault of a disk may have a while to go.
        for device in self.nodes.iter().flat_map(|machine| machine.bay.halves()) {
            device.clear_faults();
            device.thaw();
        }
        self.check_rest().await?;
        self.check_content().await?;
        self.check_copies().await?;
        self.check_areas().await
    }

    pub(super) async fn until_newest_level(&self) -> Result<(), String> {
        self.until("the cluster has the newest level", |w| {
            w.config().is_some_and(|config| config.level >= Level::OWN)
        })
        .await
    }

    /// Checks that no other fault has looked like a rollback, and that no rollback beside a current
    /// copy has looked like a loss.
    pub(super) fn check_alarms(&self) -> Result<(), String> {
        if self.has_lost_root {
            return Ok(());
        }
        let Some(config) = self.config() else {
            return Ok(());
        };

        let has_false_gap = !self.has_rolled_back && !config.rollbacks.gaps.is_empty();
        if has_false_gap || config.is_rolled_back(self.fs) {
            return Err(format!("a false alarm: {:?}", config.rollbacks));
        }
        Ok(())
    }

    /// Checks that areas without a copy are cleared, as if no block had ever been written there.
    async fn check_areas(&mut self) -> Result<(), String> {
        if !self.has_moved {
            return Ok(());
        }

        let is_clear = |w: &World| {
            w.config()
                .is_some_and(|c| c.disks.values().all(|d| d.waste.is_empty() || d.is_out()))
        };
        self.until("vacated areas are cleared", is_clear).await?;

        let Some(config) = self.config() else {
            return Ok(());
        };

        for node in self.up() {
            let Some(mirror) = self.stack(node).map(Stack::mirror) else {
                continue;
            };
            for (device, id) in self
                .bay(node)
                .all()
                .iter()
                .filter_map(|d| Some((d, d.id(&config)?)))
            {
                if device.disk.counts().discards > 0 {
                    self.cover("space discarded");
                }

                let mut taken = Vec::new();
                for mirror in config.mirrors.values() {
                    for copy in mirror.members.iter().filter(|copy| copy.disk == id) {
                        let areas = copy.map.areas(0..mirror.blocks);
                        taken.extend(areas.map(|area| (area.start, area.end)));
                    }
                }
                let end = config.disks[&id].blocks;
                taken.push((end, end));
                taken.sort_unstable();

                let mut free = 0;
                for (start, end) in taken {
                    for from in (free..start).step_by(RUN as usize) {
                        let blocks = mirror
                            .copy_of(id, from..(from + u64::from(RUN)).min(start))
                            .await;
                        let is_new = |block: &Option<(Version, Tag, u64)>| {
                            block.is_some_and(|b| b == (Version(0), Tag::default(), 0))
                        };
                        if let Some(at) = blocks.iter().position(|block| !is_new(block)) {
                            let block = from as usize + at;
                            let what = &blocks[at];
                            return Err(format!(
                                "no copy is at block {block} of {id}, but it was written: {what:?}"
                            ));
                        }
                    }
                    free = end;
                }
            }
        }

        Ok(())
    }

    /// Runs the check of the file system, which must find no damage. Leftovers of a crash are not
    /// damage.
    pub(super) async fn check_files(&mut self) -> Result<(), String> {
        let Some(fs) = self.fs(0) else { return Ok(()) };
        let checked = tokio::time::timeout(PATIENCE, fs.check(&mut |_, _, _| {})).await;
        let report = checked
            .map_err(|_| "fsck does not finish")?
            .map_err(|e| format!("fsck: {e}"))?;
        if !report.is_sound() {
            let damage: Vec<String> = report
                .issues
                .iter()
                .filter(|i| i.is_damage())
                .take(5)
                .map(|i| format!("{i:?}"))
                .collect();
            return Err(format!("fsck finds damage: {}", damage.join("; ")));
        }

        *self.coverage.entry("blocks leaked").or_default() += report.blocks_leaked;
        *self.coverage.entry("files checked").or_default() += report.files;
        Ok(())
    }

    /// Checks that all copies of each block are equal and undamaged, and that no disk skipped a
    /// write for an unknown reason.
    pub(super) async fn check_copies(&mut self) -> Result<(), String> {
        let Some(view) = self.view(0) else {
            return Ok(());
        };

        for (id, mirror) in &view.config.mirrors {
            for from in (0..mirror.blocks).step_by(RUN as usize) {
                let to = (from + RUN).min(mirror.blocks);
                let mut first = None;
                for member in &mirror.members {
                    let owner = view.config.node_of(member.disk);
                    let Some(node) = self.nodes.iter().position(|n| Some(n.id) == owner) else {
                        continue;
                    };
                    let Some(mirror) = self.stack(node).map(Stack::mirror) else {
                        continue;
                    };

                    if matches!(member.map.form(), cluster::config::MapForm::Scattered(_))
                        && member.map.addr(0) > member.map.addr(from)
                    {
                        self.cover("descending regions");
                    }
                    let mut copy = Vec::new();
                    for area in member.map.areas(from..to) {
                        copy.extend(mirror.copy_of(member.disk, area).await);
                    }
                    let Some((other, known)) = first.replace((member.disk, copy.clone())) else {
                        continue;
                    };

                    if let Some(at) =
                        (0..copy.len()).find(|i| copy[*i] != known[*i] || copy[*i].is_none())
                    {
                        let block = from as usize + at;
                        let a = &known[at];
                        let b = &copy[at];
                        return Err(format!(
                            "copies of {id}:{block} differ: {other} has {a:?}, {} has {b:?}",
                            member.disk
                        ));
                    }
                }
            }
        }

        for node in self.up() {
            let Some(mirror) = self.stack(node).map(Stack::mirror) else {
                continue;
            };
            if mirror.status().refused > 0 {
                return Err("the disks have refused a write through a right pointer".into());
            }

            if let Some(disk) = mirror
                .status()
                .disks
                .iter()
                .find(|d| d.conflicts > 0 || d.faulted)
            {
                return Err(format!(
                    "n{}: two writers of one block, or a failed disk: {disk:?}",
                    node + 1
                ));
            }
        }

        Ok(())
    }

    /// Checks that an idle cluster stops changing.
    pub(super) async fn check_rest(&self) -> Result<(), String> {
        let began = tokio::time::Instant::now();
        while began.elapsed() < 2 * PATIENCE {
            let before = self.config().ok_or("no node is up")?;
            tokio::time::sleep(REST).await;
            if self.config() == Some(before.clone())
                && cluster::planner::next_change(&before).is_none()
            {
                return Ok(());
            }
        }

        Err(format!(
            "the idle cluster never comes to rest\n{}",
            self.dump()
        ))
    }

    /// Checks that no node's status names a problem that is over.
    async fn check_content(&self) -> Result<(), String> {
        for node in self.up().into_iter().filter_map(|node| self.node(node)) {
            let status = node.status(Vec::new()).await;
            let is_over = |code: &str| {
                [
                    "stalled",
                    "node_down",
                    "resync",
                    "heal_incomplete",
                    "copies_lacking",
                    "no_current_copy",
                ]
                .contains(&code)
            };

            if !status.current
                || status
                    .problems
                    .iter()
                    .any(|problem| is_over(problem.code_name()))
            {
                return Err(format!(
                    "all is well, but {} reports {:?}\n{}",
                    status.node,
                    status.problems,
                    self.dump()
                ));
            }
        }
        Ok(())
    }
}
