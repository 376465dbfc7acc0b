//! Adds, changes, reverses and removes replications.
//!
//! Invariants:
//! - A run starts a program as root. So a node runs only the orders that were given on it, unless
//!   it allows services of root.
//! - The configuration gets a new order only after its target has answered, and can hold the copy.
//!
//! Excludes: the judgement of a target's report (`trial`), and the runs (`replicas`).

use super::link::Link;
use super::preview::Sides;
use super::run::Trigger;
use super::trial::Pair;
use super::{Address, Meter, Opened, now};
use crate::commands::Commands;
use crate::control::transfer::{Start, Wish};
use crate::settings::Settings;
use cluster::config::{
    Level, Origin, Replica, ReplicaEdit, ReplicaOptions, ReplicaSettings, Role, SiteCommand,
    SnapshotCommand,
};
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use fs::transfer::Exclusions;
use fs::transfer::record::Path;
use reports::events::Kind;
use reports::size::duration;
use reports::status::node_name;
use reports::transfer::TargetReport;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The directory within the state directory that has an empty file for each order that was given on
/// this node.
const CONSENTS: &str = "replications";
/// The interval between two runs, unless the order names one.
const EVERY_S: u64 = 15 * 60;
pub(super) const DAY_S: u64 = 24 * 3600;
/// The size limit of each text among the options. The configuration holds them.
const TEXT_BYTES_MAX: usize = 1024;
/// The lowest limit on the rate. A slower stream would look like a stalled one.
const RATE_MIN: u64 = 16 << 10;
/// The free blocks that a file system needs to become a replica.
const REPLICA_FREE_MIN: u64 = 512;
/// How long another node may take to try a target. ssh gives up sooner.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(40);

/// The orders that result from a wish, before the target has answered.
pub(super) struct Draft {
    replica: Replica,
    pub(super) options: ReplicaOptions,
    pub(super) route: Route,
    /// The replication on which these orders build.
    seen: Option<ReplicaSettings>,
    /// Whether this node has got earlier orders for the target.
    is_known: bool,
    has_new_interval: bool,
    notes: Vec<String>,
}

/// All that decides which programs a run starts. A node's consent covers exactly this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Route {
    uuid: [u8; 16],
    target: String,
    ssh: Option<String>,
    program: Option<String>,
}

impl Route {
    fn consent(&self, settings: &Settings) -> PathBuf {
        let Route {
            uuid,
            target,
            ssh,
            program,
        } = self;
        let order = match program {
            None => serde_json::json!([uuid, target, ssh]),
            Some(program) => serde_json::json!([uuid, target, ssh, program]),
        };
        settings
            .state_dir
            .join(CONSENTS)
            .join(blake3::hash(order.to_string().as_bytes()).to_hex().as_str())
    }

    fn record_consent(&self, settings: &Settings) -> Outcome<()> {
        let file = self.consent(settings);
        let record = || {
            let dir = file.parent().unwrap_or(&file);
            std::fs::create_dir_all(dir)?;
            std::fs::File::create(&file)?.sync_all()?;
            // The directory may be new too, so its parent needs a sync as well.
            for dir in dir.ancestors().take(2) {
                std::fs::File::open(dir)?.sync_all()?;
            }
            std::io::Result::Ok(())
        };
        tokio::task::block_in_place(record).context(|| format!("cannot write {}", file.display()))
    }

    pub(super) fn has_consent(&self, settings: &Settings) -> bool {
        self.consent(settings).exists() || settings.allow.iter().any(|user| user == "root")
    }
}

/// Refuses a route with a command that the wish does not repeat. This node would run the command
/// of another node's administrator as root.
fn require_repeated_commands(wish: &Wish, route: &Route) -> Outcome<()> {
    for (option, given, used) in [
        ("ssh", &wish.ssh, &route.ssh),
        ("remote-program", &wish.options.program, &route.program),
    ] {
        if let Some(used) = used
            && given.is_none()
        {
            return Err(usage(format!(
                "the replication has --{option} {used:?}; repeat that option on this node"
            )));
        }
    }
    Ok(())
}

/// Lets a reversed replication keep its exclusions, and warns of a new directory. Returns the notes
/// for the administrator.
async fn adjust_to_copy(
    fs: &Opened,
    wish: &Wish,
    old: Option<&(Replica, ReplicaOptions)>,
    options: &mut ReplicaOptions,
) -> Outcome<Vec<String>> {
    let name = &fs.name;
    let mut notes = Vec::new();
    if wish.start == Start::Reverse && options.exclude.is_empty() && !wish.reset {
        let received = Box::pin(fs.last_received()).await?;
        options.exclude = received.newest_exclusions().patterns().into();
        if !options.exclude.is_empty() {
            notes.push(format!("the runs still leave out {:?}", options.exclude));
        }
    }

    if name == reports::volumes::FS_NAME && old.is_none() && wish.start != Start::Reverse {
        notes.push(format!(
            "if the target is on Pulsar, name its file system {name} too; only then does the way \
             back bring the volumes that the other site creates"
        ));
    }

    if wish.start == Start::Plain
        && old.is_some_and(|(old, kept)| old.last.is_some() && kept.dir != options.dir)
    {
        notes.push(format!(
            "warning: the copy has another directory, so it needs 'pulsar replicate verify \
                 {name} --repair'"
        ));
    }
    Ok(notes)
}

async fn require_directory(fs: &Opened, dir: &str) -> Outcome<()> {
    let found = fs.fs.lookup_path(dir.trim_matches('/').as_bytes()).await;
    if !found.is_ok_and(|found| found.kind == fs::FileKind::Directory) {
        let name = &fs.name;
        bail!("{name} has no directory {dir}; --dir takes a path from its root");
    }
    Ok(())
}

/// The directory that a replication copies.
pub(super) fn dir_of(options: &ReplicaOptions) -> Path {
    let names = options
        .dir
        .iter()
        .flat_map(|dir| dir.split('/'))
        .filter(|name| !name.is_empty());
    names.fold(Path::default(), |above, name| above.join(name.as_bytes()))
}

fn usage(text: impl Into<String>) -> Failure {
    Failure::new(text).code(EXIT_USAGE)
}

impl Wish {
    /// The orders and the options that result from this wish.
    fn applied_to(
        &self,
        old: Option<(Replica, ReplicaOptions)>,
        is_remote: bool,
    ) -> Outcome<(Replica, ReplicaOptions)> {
        let new = self.options.clone();
        let old = old.filter(|_| !self.reset);
        let every = self.every_s.or(old
            .as_ref()
            .filter(|(_, old)| old.at.is_some() || new.at.is_none())
            .map(|(old, _)| old.every));
        let (old, kept) = old.unwrap_or_default();
        let exclude = if new.exclude.is_empty() {
            kept.exclude
        } else {
            new.exclude
        };
        let options = ReplicaOptions {
            at: new.at.or(kept.at),
            rate: new.rate.or(kept.rate).filter(|rate| *rate != 0),
            dir: new.dir.or(kept.dir).filter(|dir| dir != "/"),
            exclude: Exclusions::new(&exclude).map_err(usage)?.patterns().into(),
            in_place: new.in_place || kept.in_place && !self.stages,
            program: new.program.or(kept.program),
        };

        let every = every.unwrap_or(if options.at.is_some() { DAY_S } else { EVERY_S });
        let ssh = self.ssh.clone().or(old.ssh);
        if every == 0 {
            return Err(usage("the interval must be at least one second"));
        }
        if options.rate.is_some_and(|rate| rate < RATE_MIN) {
            return Err(usage("--rate must be at least 16K; add a unit, as in 10M"));
        }
        if !is_remote && (ssh.is_some() || options.program.is_some()) {
            return Err(usage(
                "--ssh and --remote-program need a target on another machine",
            ));
        }

        if [&ssh, &options.program, &options.dir]
            .into_iter()
            .flatten()
            .any(|text| text.len() > TEXT_BYTES_MAX)
        {
            return Err(usage(format!(
                "--ssh, --remote-program and --dir have at most {TEXT_BYTES_MAX} bytes"
            )));
        }

        Ok((
            Replica {
                every,
                ssh,
                ..Replica::default()
            },
            options,
        ))
    }
}

impl Opened {
    pub(super) fn replica(&self, target: &str) -> Outcome<(Replica, ReplicaOptions)> {
        let missing = || {
            format!(
                "{} has no replication to {target}; 'pulsar replicate status' lists them",
                self.name
            )
        };
        let mut all = self.snapshots();
        let replica = all
            .replicas
            .remove(target)
            .ok_or_else(|| Failure::new(missing()))?;
        Ok((
            replica,
            all.sites.options.remove(target).unwrap_or_default(),
        ))
    }

    pub(super) fn route(
        &self,
        target: &str,
        (replica, options): &(Replica, ReplicaOptions),
    ) -> Route {
        Route {
            uuid: self.uuid(),
            target: target.into(),
            ssh: replica.ssh.clone(),
            program: options.program.clone(),
        }
    }

    /// Judges the report of a target.
    pub(super) fn judge<T>(
        &self,
        target: &TargetReport,
        judge: impl FnOnce(&Pair<'_>) -> Result<T, String>,
    ) -> Outcome<T> {
        judge(&Pair {
            uuid: self.uuid(),
            own: &self.snapshots(),
            target,
        })
        .map_err(Failure::new)
    }
}

impl Commands {
    pub(super) fn link(&self, route: &Route) -> Outcome<Link> {
        let Route {
            target,
            ssh,
            program,
            ..
        } = route.clone();
        Ok(Link {
            address: target.parse().map_err(usage)?,
            ssh,
            program,
            config: self.config.clone(),
        })
    }

    /// Makes sure that a target can take the copy, and changes nothing.
    pub(super) async fn check_target(
        fs: &Opened,
        link: &Link,
        options: &ReplicaOptions,
        wish: &Wish,
        meter: &Meter,
    ) -> Outcome<TargetReport> {
        let start = wish.start;
        meter.set("asking the target", 0, 0);
        let mut report = link.state().await?;
        fs.require_mounted(&link.address.to_string(), &report)?;
        let misfit = fs.forget_misfits(&mut report, &dir_of(options)).await?;

        let advise =
            |why: String| Vec::from_iter([why].into_iter().chain(misfit.clone())).join(". ");
        let may_be_foreign = start == Start::Reverse || wish.discards;
        if !may_be_foreign {
            fs.judge(&report, |pair| pair.check_origin().map_err(advise))?;
        }

        fs.judge(&report, |pair| {
            pair.check_place(start != Start::Plain).map_err(advise)
        })?;
        if start != Start::Reverse {
            fs.judge(&report, |pair| pair.check_role())?;
            return Ok(report);
        }

        fs.judge(&report, |pair| pair.check_reversal().map_err(advise))?;
        if fs.snapshots().sites.is_read_only()
            && let count @ 1.. = Box::pin(fs.last_received()).await?.newest_lacks()
        {
            bail!(
                "this replica lacks {count} files, which 'pulsar replicate verify' there names. \
                 Let a run bring them first, or discard them with 'pulsar replicate promote' here"
            );
        }

        Ok(report)
    }

    /// Prepares a target for the first run. Returns whether this replica must be promoted for that.
    async fn try_target(
        fs: &Opened,
        link: &Link,
        options: &ReplicaOptions,
        wish: &Wish,
        notes: &mut Vec<String>,
        meter: &Meter,
    ) -> Outcome<bool> {
        let mut report = Self::check_target(fs, link, options, wish, meter).await?;
        // A forgotten mount would otherwise show only at the fail-over.
        let place = report.place.as_ref();
        if place.is_some_and(|place| place.is_empty && place.site.is_none()) {
            notes.push(
                "the target is not on a mount of Pulsar, so it becomes a plain copy, not a replica"
                    .into(),
            );
        }
        if wish.start != Start::Reverse {
            return fs.judge(&report, |pair| pair.turns_by_itself());
        }

        // The target may have changed since the preview.
        let sides = Sides {
            fs,
            dir: &dir_of(options),
            link,
            report: &report,
            meter,
        };
        sides.reversal(wish.discards).await?;

        if report
            .site()
            .is_some_and(|site| site.role != Some(Role::Replica))
        {
            meter.set("making the target a replica", 0, 0);
            report = link.demote().await?;
        }
        fs.judge(&report, |pair| {
            pair.check_hand_over()
                .map(|()| pair.own.sites.is_read_only())
        })
    }

    /// Lets each other node that may take a replication over try its target. Returns a line for
    /// each result.
    async fn try_from_others(&self, route: &Route) -> Vec<String> {
        let config = self.node.config();
        let local = self.node.cluster().local();
        let others = Vec::from_iter(config.up().into_iter().filter(|node| *node != local));
        if others.is_empty() {
            return Vec::new();
        }

        let mut replies = self
            .node
            .base
            .ask_for_target(&others, serde_json::json!(route), TRIAL_TIME_MAX)
            .await;
        let lines = others.iter().filter_map(|node| {
            let name = node_name(&config, *node);
            let reply = replies.remove(node).and_then(|reply| {
                serde_json::from_value::<Option<Result<(), String>>>(reply["tried"].clone()).ok()
            });
            Some(
                match reply.unwrap_or_else(|| Some(Err("it has not answered".into())))? {
                    Ok(()) => format!("{name} can take over"),
                    Err(why) => {
                        let text = format!(
                            "{name} cannot take over the replication to {}: {why}",
                            route.target
                        );
                        self.node.events().warn(Kind::Task, text.clone());
                        format!("warning: {text}")
                    }
                },
            )
        });

        let lines = Vec::from_iter(lines);
        if lines.is_empty() {
            vec!["no other node may take over; repeat this command there to allow it".into()]
        } else {
            lines
        }
    }

    /// Tries a target for another node. `None` if this node may not take over.
    async fn try_for_other(&self, route: serde_json::Value) -> Option<Result<(), String>> {
        let route = serde_json::from_value::<Route>(route).ok()?;
        let settings = Settings::load(&self.config).ok()?;
        let link = self
            .link(&route)
            .ok()
            .filter(|link| link.address.is_remote() && route.has_consent(&settings))?;
        Some(
            link.state()
                .await
                .map(drop)
                .map_err(|failure| failure.message),
        )
    }

    pub(super) fn answer_for_targets(self: &Arc<Self>) {
        let this = Arc::downgrade(self);
        self.node.base.answer_for_targets(Arc::new(move |route| {
            let this = this.upgrade();
            Box::pin(async move {
                Some(serde_json::json!({ "tried": this?.try_for_other(route).await }))
            })
        }));
    }

    /// Turns a wish into orders, if this node may run their commands.
    pub(super) async fn draft(&self, fs: &Opened, wish: &Wish) -> Outcome<Draft> {
        let address = wish.target.parse::<Address>().map_err(usage)?;
        let settings = Settings::load(&self.config)?;
        let target = address.to_string();
        let old = fs.replica(&target).ok();
        let mut orders = wish.applied_to(old.clone(), address.is_remote())?;
        let (_, options) = &mut orders;
        let notes = adjust_to_copy(fs, wish, old.as_ref(), options).await?;

        let route = fs.route(&target, &orders);
        let has_new_interval = old
            .as_ref()
            .is_some_and(|(old, _)| old.every != orders.0.every);
        let seen = old
            .as_ref()
            .map(|(replica, options)| ReplicaSettings::of(replica, options));
        let is_known = old.is_some_and(|old| fs.route(&target, &old).consent(&settings).exists());
        if !is_known {
            require_repeated_commands(wish, &route)?;
        }

        let (mut replica, options) = orders;
        replica.node = self.node.cluster().local();
        replica.added = now(&self.node);
        if let Some(dir) = &options.dir {
            require_directory(fs, dir).await?;
        }

        Ok(Draft {
            replica,
            options,
            route,
            seen,
            is_known,
            has_new_interval,
            notes,
        })
    }

    pub(super) async fn add_replica(
        &self,
        fs: &Opened,
        wish: &Wish,
        meter: &Meter,
    ) -> Outcome<String> {
        let Draft {
            replica,
            options,
            route,
            seen,
            is_known,
            has_new_interval,
            mut notes,
        } = self.draft(fs, wish).await?;
        let settings = Settings::load(&self.config)?;
        let target = route.target.clone();
        let name = &fs.name;
        let node = replica.node;

        let link = self.link(&route)?;

        match Box::pin(Self::try_target(
            fs, &link, &options, wish, &mut notes, meter,
        ))
        .await
        {
            Ok(false) if has_new_interval => link.tell_interval(replica.every).await,
            Ok(false) => {}
            Ok(true) => notes.push(link.promote(name).await?),
            // An administrator must be able to change the interval while the link is down.
            Err(why)
                if is_known && wish.start == Start::Plain && route.consent(&settings).exists() =>
            {
                notes.push(format!("warning: the target does not work now: {why}"));
            }
            Err(why) => bail!("cannot copy {name} to {target}: {why}"),
        }

        self.node.base.until_member().await?;
        // The timetable must not begin the first run, if that is a special one.
        let task_lock = if wish.start == Start::Plain {
            None
        } else {
            Some(fs.wait_for_task_lock(&target, meter).await?)
        };
        route.record_consent(&settings)?;

        let every = duration(replica.every);
        let edit = ReplicaEdit {
            seen,
            replica,
            options,
        };
        self.store_replica(fs, &target, edit).await?;

        if task_lock.is_some() {
            let trigger = if wish.start == Start::Adopt {
                Trigger::Adopt
            } else {
                Trigger::Force
            };
            let first_run = Box::pin(self.replicate(fs, &target, trigger, meter)).await?;
            notes.push(first_run.text);
        }

        if link.address.is_remote() {
            meter.set("asking the other nodes", 0, 0);
            notes.extend(self.try_from_others(&route).await);
        }

        let node = node_name(&self.node.config(), node);
        let done = format!(
            "{node} copies {name} to {target} every {every}; 'pulsar replicate status' shows the \
             runs"
        );
        notes.insert(0, done);
        Ok(notes.join("\n"))
    }

    /// Puts a replication into the configuration, with the command that all nodes know.
    async fn store_replica(&self, fs: &Opened, target: &str, edit: ReplicaEdit) -> Outcome<()> {
        let config = self.node.config();
        if config.level >= Level::GUARDS {
            let command = SiteCommand::Edit(target.to_owned(), Box::new(edit));
            return self.node.snapshots.change_sites(fs.id, command).await;
        }

        // Window rc.4: its log cannot compare, so a change from the last moment can still get lost.
        let admitted = config.admit_replica_edit(fs.id, target, &edit);
        admitted.map_err(Failure::new)?;
        let ReplicaEdit {
            replica, options, ..
        } = edit;
        let command = SiteCommand::Replicate(target.to_owned(), Box::new((replica, options)));
        self.node.snapshots.change_sites(fs.id, command).await
    }

    pub(super) async fn remove_replica(&self, fs: &Opened, target: &str) -> Outcome<String> {
        let file = fs
            .route(target, &fs.replica(target)?)
            .consent(&Settings::load(&self.config)?);
        fs.change(SnapshotCommand::Replicate(target.into(), None))
            .await?;

        // Another node may have got the order.
        let _ = std::fs::remove_file(file);
        let all = fs.snapshots();
        let origin = Origin::Replication(target.into());
        let name = &fs.name;
        let left = all
            .shown()
            .filter(|snapshot| snapshot.title.origin == origin)
            .map(|snapshot| snapshot.title.name.as_str());
        let advice = match Vec::from_iter(left).join(" ") {
            left if left.is_empty() => left,
            left => format!(
                "\na new replication and the way back need its snapshots; to free them: pulsar \
                 snapshot delete {name} {left}"
            ),
        };
        Ok(format!(
            "{name} is no longer copied to {target}, which keeps its files{advice}\n\
             a replica reports the missing runs, until you run 'pulsar replicate retire' there"
        ))
    }

    /// Makes a file system a replica, and sends its last changes to its copies.
    pub(super) async fn demote(&self, fs: &Opened, meter: &Meter) -> Outcome<String> {
        if !fs.snapshots().sites.is_read_only() {
            require_space_for_streams(fs).await?;
        }

        let before = fs.snapshots();
        fs.demote(before.sites.changes).await?;
        if before.sites.role.is_none()
            && before.replicas.is_empty()
            && fs.snapshots().last_whole().is_some()
        {
            self.node.snapshots.set_default_schedule(fs.id).await?;
        }

        let mut lines = vec![format!(
            "{0} is a replica: programs can only read it, until 'pulsar replicate promote {0}'",
            fs.name
        )];
        for target in fs.snapshots().replicas.keys() {
            let last_run = Box::pin(self.replicate_now(fs, target, Trigger::Command, meter)).await;
            lines.push(match last_run {
                Ok(summary) => summary.text,
                Err(why) => format!("its last changes stay here: {why}"),
            });
        }
        Ok(lines.join("\n"))
    }
}

/// Counts anew, because any node may have filled the file system since the last count.
pub(super) async fn require_space_for_streams(fs: &Opened) -> Outcome<()> {
    let disk = fs.fs.disk();
    let unknown = || "the free space is unknown".to_owned();
    if disk.has_space(REPLICA_FREE_MIN).await.context(unknown)? {
        return Ok(());
    }

    let usage = disk.usage().await.context(unknown)?;
    if !usage.is_partial {
        bail!(
            "{} is full, so it could take no stream; remove files first, because nobody can do \
             that in a replica",
            fs.name
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::TimeOfDay;

    #[test]
    fn an_omitted_option_stays() {
        let options = ReplicaOptions {
            rate: Some(1 << 20),
            exclude: vec!["*.tmp".into()],
            ..ReplicaOptions::default()
        };
        let first = Wish {
            ssh: Some("ssh -C".into()),
            options: options.clone(),
            ..Wish::default()
        }
        .applied_to(None, true)
        .unwrap();
        assert_eq!(first.0.every, EVERY_S);

        let at_night = Wish {
            options: ReplicaOptions {
                at: Some(TimeOfDay::default()),
                ..ReplicaOptions::default()
            },
            ..Wish::default()
        };
        let second = at_night.applied_to(Some(first.clone()), true).unwrap();
        assert_eq!(
            second,
            (
                Replica {
                    every: DAY_S,
                    ..first.0
                },
                ReplicaOptions {
                    at: Some(TimeOfDay::default()),
                    ..options
                }
            )
        );

        let in_place = (
            second.0.clone(),
            ReplicaOptions {
                in_place: true,
                ..second.1.clone()
            },
        );
        let lifts = Wish {
            options: ReplicaOptions {
                rate: Some(0),
                ..ReplicaOptions::default()
            },
            stages: true,
            ..Wish::default()
        };

        assert_eq!(
            lifts.applied_to(Some(in_place), true).unwrap().1,
            ReplicaOptions {
                rate: None,
                ..second.1.clone()
            }
        );

        let reset = Wish {
            reset: true,
            ..Wish::default()
        };
        assert_eq!(
            reset.applied_to(Some(second), true),
            Wish::default().applied_to(None, true)
        );
    }
}
