//! Says what an order would overwrite or stop, and refuses a reversal against the site in
//! production.
//!
//! Invariants:
//! - A preview changes no file and no role, at either site.
//! - No decision compares the clocks of two sites. Their last common snapshot orders the events.
//!
//! Excludes: the question to the administrator (`pulsar`).

use super::link::Link;
use super::orders::{dir_of, require_space_for_streams};
use super::run::{COPY_BACK, Trigger, deletes_remains, last_common};
use super::{Meter, Opened};
use crate::commands::Commands;
use crate::control::transfer::{Order, Start, Wish};
use cluster::config::{Origin, Role, Snapshot};
use cluster::ids::hex;
use failure::{Context, Outcome, bail};
use fs::transfer::record::Path;
use reports::names::show_name;
use reports::preview::{Changes, TargetPreview, show_time};
use reports::transfer::TargetReport;

const UNCOUNTED: &str = "changes that it cannot count";

/// A source and its target, before a stream that may overwrite files.
pub(super) struct Sides<'a> {
    pub(super) fs: &'a Opened,
    /// The directory of the source that the target stands for.
    pub(super) dir: &'a Path,
    pub(super) link: &'a Link,
    pub(super) report: &'a TargetReport,
    pub(super) meter: &'a Meter,
}

fn describe(site: &str, changes: Option<&Changes>) -> String {
    let Some(changes) = changes else {
        return format!("{site} may have {UNCOUNTED}.");
    };
    match changes.promoted_at {
        Some(time) => format!(
            "{site} was promoted at {}, and has {changes}.",
            show_time(time)
        ),
        None => format!("{site} has {changes}."),
    }
}

fn name_services(there: &TargetPreview, lead: &str) -> Option<String> {
    let names = show_name(there.services.join(", ").as_bytes());
    (!there.services.is_empty()).then(|| format!("{lead}: {names}."))
}

/// Says what a forced stream does with the changes of its target.
fn describe_undoing(has_base: bool) -> String {
    let fate = if has_base {
        "A snapshot there keeps them until you delete it."
    } else {
        "It lacks the snapshot of the last run, so the replaced files move to \
         .pulsar-receive/aside."
    };
    format!("This UNDOES the changes there. {fate}")
}

impl Sides<'_> {
    fn common(&self) -> Option<Snapshot> {
        last_common(&self.fs.snapshots(), self.report).cloned()
    }

    /// Whether the target can return to a snapshot.
    fn target_keeps(&self, snapshot: &Snapshot) -> bool {
        let uuid = hex(&snapshot.title.uuid);
        self.report.snapshots.iter().any(|id| id.uuid == uuid)
    }

    async fn ask_target(&self, common: Option<&Snapshot>) -> Outcome<TargetPreview> {
        self.meter.set("counting the changes of the target", 0, 0);
        self.link
            .preview(common.map(|common| hex(&common.title.uuid)))
            .await
    }

    fn has_work(&self, there: &TargetPreview) -> bool {
        match &there.changes {
            Some(changes) => changes.count > 0,
            None => !self
                .report
                .site()
                .is_some_and(|site| site.has_received_in_this_role),
        }
    }

    /// Describes a reversal. Fails if that would undo the work of a site that has taken over,
    /// unless the administrator `discards` it.
    pub(super) async fn reversal(&self, discards: bool) -> Outcome<Vec<String>> {
        let name = &self.fs.name;
        let target = &self.link.address;
        let Some(common) = self.common() else {
            bail!("it has no complete run in common with {name}; use 'pulsar replicate add'");
        };
        let there = match self.ask_target(Some(&common)).await {
            Ok(there) => there,
            Err(_) if discards => TargetPreview::default(),
            Err(why) => bail!("it cannot count its changes: {why}; --discard goes on without that"),
        };
        let here = self.fs.changes_since(&common, self.dir, self.meter).await?;
        let both = format!(
            "{}\n{}",
            describe(&format!("Here, {name}"), Some(&here)),
            describe(&format!("There, {target}"), there.changes.as_ref())
        );

        // A replica gets the last changes of its source before the direction turns.
        let last_received = self
            .fs
            .judge(self.report, |pair| Ok(pair.came_from_target()))?;
        let is_hand_over = last_received == Some(hex(&common.title.uuid));
        if is_hand_over && here.count > 0 {
            bail!(
                "this replica has changes of its own, so the last changes of its source cannot \
                 arrive.\n{both}\nTo end a drill, run 'pulsar replicate run FS TARGET --force' \
                 there. To keep this side instead, run 'pulsar replicate promote {name}', and \
                 repeat this command"
            );
        }

        let undoes_work = self.has_work(&there) && !is_hand_over;
        let was_source = !matches!(common.title.origin, Origin::Received { .. });
        let has_taken_over = was_source
            || there
                .changes
                .as_ref()
                .is_some_and(|changes| changes.has_taken_over);
        if undoes_work && has_taken_over && !discards {
            bail!(
                "the other site has taken over since the last run, and this would undo its \
                 work.\n{both}\nTo bring that work here, run 'pulsar replicate demote {name}' \
                 here, and then 'pulsar replicate promote' and 'pulsar replicate reverse' there. \
                 To discard it, add --discard"
            );
        }

        let mut lines = vec![both];
        if undoes_work {
            lines.push(describe_undoing(self.target_keeps(&common)));
        } else if self.has_work(&there) {
            lines.push("The changes there arrive here first.".into());
        }
        lines.push(format!(
            "This makes {target} a read-only replica of {name}, so the programs there cannot write."
        ));
        if self
            .report
            .site()
            .is_some_and(|site| site.role != Some(Role::Replica))
        {
            lines.extend(name_services(&there, "These services stop there"));
        }
        Ok(lines)
    }

    /// Describes a run with `--force`, `--repair` or `--adopt`.
    async fn run(&self, trigger: Trigger) -> Outcome<Vec<String>> {
        let place = self.report.place.as_ref();
        let is_on_pulsar =
            place.is_some_and(|place| place.site.is_some()) || !self.report.snapshots.is_empty();
        match self.common() {
            Some(common) if trigger == Trigger::Force && is_on_pulsar => {
                self.rollback(&common).await
            }
            _ if self.report.is_torn || trigger == Trigger::Discard => self.adoption(trigger).await,
            _ if deletes_remains(self.report, trigger) => self.adoption(trigger).await,
            None if trigger == Trigger::Repair => self.adoption(trigger).await,
            // The receiver moves aside what others have written.
            _ => Ok(Vec::new()),
        }
    }

    async fn rollback(&self, common: &Snapshot) -> Outcome<Vec<String>> {
        // A count that fails must not block the run that mends the copy.
        let there = self.ask_target(Some(common)).await.unwrap_or_default();
        if !self.has_work(&there) {
            return Ok(Vec::new());
        }

        let changes = describe(&self.link.address.to_string(), there.changes.as_ref());
        let mut lines = vec![changes, describe_undoing(self.target_keeps(common))];
        lines.extend(name_services(&there, "These services use the files"));
        Ok(lines)
    }

    async fn adoption(&self, trigger: Trigger) -> Outcome<Vec<String>> {
        if self
            .report
            .place
            .as_ref()
            .is_some_and(|place| place.is_empty)
        {
            return Ok(Vec::new());
        }

        let there = self.ask_target(None).await.unwrap_or_default();
        let contents = there
            .contents
            .map_or_else(|| "files".into(), |contents| contents.to_string());
        let is_foreign = self.fs.judge(self.report, |pair| Ok(pair.is_foreign()))?;
        let follows_loss = self.fs.has_lost_base(self.report, self.dir).await;
        let deletes = deletes_remains(self.report, trigger);
        let keeps_all = follows_loss && trigger != Trigger::Discard && !deletes;
        let fate = if keeps_all || is_foreign {
            "All files that differ, or that the source lacks, move to .pulsar-receive/aside."
        } else if deletes {
            "A broken run has left it incomplete, so this DELETES all that differs from the source."
        } else if self.report.is_torn {
            "A broken run has left it incomplete, so this OVERWRITES each file that differs. Those \
             that the source lacks move to .pulsar-receive/aside."
        } else {
            "This OVERWRITES each file that differs, unless it is newer than the source's. Newer \
             files, and those that the source lacks, move to .pulsar-receive/aside."
        };

        let target = &self.link.address;
        let aim = format!(
            "{target} has {contents}. It becomes a copy of {}.",
            self.fs.name
        );
        let mut lines = vec![aim, fate.into()];
        if follows_loss {
            lines.push(format!(
                "The target is older than a loss here; {COPY_BACK}."
            ));
        }
        lines.extend(name_services(&there, "These services use the files"));
        Ok(lines)
    }
}

impl Opened {
    /// A damaged file must not keep an administrator from stopping the writers.
    async fn describe_changes(&self, base: &Snapshot, dir: &Path, meter: &Meter) -> String {
        match self.changes_since(base, dir, meter).await {
            Ok(changes) => changes.to_string(),
            Err(why) => format!("{UNCOUNTED} ({why})"),
        }
    }

    async fn preview_demotion(&self, meter: &Meter) -> Outcome<Vec<String>> {
        let all = self.snapshots();
        if all.sites.is_read_only() {
            return Ok(Vec::new());
        }
        require_space_for_streams(self).await?;

        let name = &self.name;
        let mut lines = vec![format!(
            "This makes {name} read-only for all programs and containers."
        )];
        for target in all.replicas.keys() {
            let (replica, options) = self.replica(target)?;
            let as_of = replica.last.map(|run| run.as_of);
            let sent = all
                .shown()
                .find(|own| all.holder(own) == Some(target) && Some(own.title.taken) == as_of);
            let unsent = match sent {
                Some(sent) => self.describe_changes(sent, &dir_of(&options), meter).await,
                None => "all changes, because no run has ended".into(),
            };
            lines.push(format!("Not yet sent to {target}: {unsent}."));
        }

        if !all.replicas.is_empty() {
            lines.push("A last run follows, which a promoted site refuses.".into());
        } else if let Some(last) = all.shown().rev().find(|own| own.has_arrived_whole()) {
            let changes = self.describe_changes(last, &Path::default(), meter).await;
            lines.push(format!("It has {changes}."));
            lines.push(
                "No replication sends its changes anywhere. Unless this ends a drill, run 'pulsar \
                 replicate reverse' here first."
                    .into(),
            );
        } else {
            lines.push("It has no replication, so no other site gets its files.".into());
        }
        Ok(lines)
    }
}

impl Commands {
    /// Says what an order would overwrite or stop. Fails if the order would be refused.
    pub(super) async fn preview(&self, order: &Order, meter: &Meter) -> Outcome<Vec<String>> {
        let open = |fs| Opened::new(&self.node, fs);
        let (fs, target, trigger) = match order {
            Order::Demote { fs } => return open(fs).await?.preview_demotion(meter).await,
            Order::Replicate { fs, wish } if wish.start != Start::Plain => {
                return self.preview_start(&open(fs).await?, wish, meter).await;
            }
            Order::Run {
                fs,
                target,
                force: true,
            } => (fs, target, Trigger::Force),
            Order::Repair {
                fs,
                target,
                discards,
            } => (fs, target, Trigger::of_repair(*discards)),
            _ => return Ok(Vec::new()),
        };

        let fs = &open(fs).await?;
        let what = || format!("cannot copy {} to {target}", fs.name);
        let runner = self.runner(fs, target, trigger, meter)?;
        let report = match runner.ask_target().await {
            Ok(report) => report,
            Err(why) => return Err(self.record_failure((fs.id, &fs.name), target, why).await),
        };
        let sides = Sides {
            fs,
            dir: &runner.options.dir,
            link: &runner.link,
            report: &report,
            meter,
        };
        sides.run(trigger).await.context(what)
    }

    async fn preview_start(&self, fs: &Opened, wish: &Wish, meter: &Meter) -> Outcome<Vec<String>> {
        let draft = self.draft(fs, wish).await?;
        let link = &self.link(&draft.route)?;
        let what = || format!("cannot copy {} to {}", fs.name, link.address);
        let report = Self::check_target(fs, link, &draft.options, wish, meter)
            .await
            .context(what)?;

        let sides = Sides {
            fs,
            dir: &dir_of(&draft.options),
            link,
            report: &report,
            meter,
        };
        if wish.start == Start::Reverse {
            sides.reversal(wish.discards).await.context(what)
        } else {
            sides.run(Trigger::Repair).await.context(what)
        }
    }
}
