//! The orders for the replications, and their timetable.
//!
//! Invariants:
//! - A run starts a program as root. So a node runs only the orders that were given on it, unless it allows services of root.
//! - A token keeps two runs for one target apart, on all nodes.

use super::run::{Receipt, RunOptions, Runner, Urge};
use super::{Address, Meter, Opened, now};
use crate::commands::Commands;
use crate::settings::Settings;
use cluster::FsId;
use cluster::config::{Config, Level, Origin, Replica, SnapshotCommand};
use node::Node;
use node::failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use node::report::events::Kind;
use node::report::size::{duration, human};
use node::report::status::node_name;
use node::report::transfer::ReplicaStatus;
use sld::{Mode, ObjectId};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The directory within the state directory that has an empty file for each order that was given on this node.
const CONSENTS: &str = "replications";
/// The interval between two runs, unless the order names one.
const EVERY_S: u64 = 15 * 60;
/// The interval at which a node looks for due runs.
const LOOK: Duration = Duration::from_secs(1);
/// The longest pause after a failed run.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// How long a node waits for the token of a target at a time.
const TURN_TIME_MAX: Duration = Duration::from_secs(2);
/// The size limit of the command that replaces `ssh`. The configuration holds it.
const SSH_BYTES_MAX: usize = 1024;

/// The seconds until the next run. A snapshot from the future means a clock that was wrong, and must not stop the runs.
fn due_in(replica: &Replica, now: u64) -> u64 {
    let left = replica.last.map_or(0, |last| last.as_of.saturating_add(replica.every).saturating_sub(now));
    if left > replica.every.saturating_mul(2) { 0 } else { left }
}

/// Whether a whole interval has passed since a run was due.
fn is_overdue(replica: &Replica, now: u64) -> bool {
    let due = replica.last.map_or(replica.added, |last| last.as_of.saturating_add(replica.every));
    now.saturating_sub(due) > replica.every
}

/// All replications, each with its file system and its target.
fn all(config: &Config) -> impl Iterator<Item = (FsId, &str, &String, &Replica)> {
    config.filesystems.iter().flat_map(|(id, fs)| {
        config.snapshots_of(*id).replicas.iter().map(|(target, replica)| (*id, fs.name.as_str(), target, replica))
    })
}

pub(super) fn status(node: &Node) -> Vec<ReplicaStatus> {
    let config = node.config();
    // A node that is down records no failure.
    let orphaned = |replica: &Replica| {
        let is_orphaned = !config.up().contains(&replica.node) && is_overdue(replica, now(node));
        is_orphaned.then(|| format!("{} is down, and no other node has ended a run in time", node_name(&config, replica.node)))
    };
    let describe = |(_, fs, target, replica): (_, &str, &String, &Replica)| ReplicaStatus {
        fs: fs.into(),
        target: target.clone(),
        node: node_name(&config, replica.node),
        every_s: replica.every,
        as_of: replica.last.map(|last| last.as_of),
        next_in_s: due_in(replica, now(node)),
        last_bytes: replica.last.map(|last| last.bytes),
        last_s: replica.last.map(|last| last.seconds),
        failure: Option::from(replica.failure.clone()).or_else(|| orphaned(replica)),
        has_gaps: replica.failure.has_gaps,
    };
    all(&config).map(describe).collect()
}

impl Opened {
    fn replica(&self, target: &str) -> Outcome<Replica> {
        let missing = || format!("{} has no replication to {target}; 'pulsar replicate status' lists them", self.name);
        self.snapshots().replicas.remove(target).ok_or_else(|| Failure::new(missing()))
    }

    /// Takes the token of a target, unless another run has it.
    async fn turn(&self, target: &str) -> Outcome<Option<sld::TokenSet>> {
        let [a, b, c, ..] = *blake3::hash(target.as_bytes()).as_bytes();
        // The other tasks have small numbers.
        let turn = [(ObjectId::Task(self.id.0, u32::from_le_bytes([a, b, c, 1])), Mode::Exclusive)];
        let tokens = tokio::time::timeout(TURN_TIME_MAX, self.fs.disk().acquire(&turn)).await.ok().transpose();
        tokens.context(|| "cannot start the replication".into())
    }

    fn consent(&self, settings: &Settings, target: &str, replica: &Replica) -> PathBuf {
        let uuid = self.node.config().filesystems.get(&self.id).map(|fs| fs.uuid);
        let order = serde_json::json!([uuid, target, replica.ssh]).to_string();
        settings.state_dir.join(CONSENTS).join(blake3::hash(order.as_bytes()).to_hex().as_str())
    }
}

impl Commands {
    pub(super) async fn add_replica(
        &self,
        fs: &Opened,
        target: &str,
        every: Option<u64>,
        ssh: Option<String>,
    ) -> Outcome<String> {
        let usage = |text: &str| Failure::new(text).code(EXIT_USAGE);
        let address: Address = target.parse().map_err(|why: String| usage(&why))?;
        if every == Some(0) {
            return Err(usage("the interval must be at least one second"));
        }
        if ssh.as_ref().is_some_and(|ssh| !address.is_remote() || ssh.len() > SSH_BYTES_MAX) {
            return Err(usage(&format!("--ssh needs a target that begins with ssh://, and has at most {SSH_BYTES_MAX} bytes")));
        }
        let (target, node) = (address.to_string(), self.node.cluster().local());
        let (old, settings) = (fs.replica(&target).ok(), Settings::load(&self.config)?);
        let every = every.or(old.as_ref().map(|old| old.every)).unwrap_or(EVERY_S);
        let ssh = match old {
            Some(ref old @ Replica { ssh: Some(ref command), .. }) if ssh.is_none() => {
                // This node would run that command as root.
                if !fs.consent(&settings, &target, old).exists() {
                    return Err(usage(&format!("the replication has --ssh {command:?}; repeat that option on this node")));
                }
                old.ssh.clone()
            }
            _ => ssh,
        };
        let replica = Replica { every, node, ssh, added: now(&self.node), last: None, failure: Default::default() };
        self.node.require(Level::SNAPSHOTS).await?;
        let file = fs.consent(&settings, &target, &replica);
        let record = || {
            let dir = file.parent().unwrap_or(&file);
            std::fs::create_dir_all(dir).and_then(|()| std::fs::File::create(&file)?.sync_all())?;
            dir.ancestors().take(2).try_for_each(|dir| std::fs::File::open(dir)?.sync_all())
        };
        tokio::task::block_in_place(record).context(|| format!("cannot write {}", file.display()))?;
        fs.change(SnapshotCommand::Replicate(target.clone(), Some(replica))).await?;
        let (node, every) = (node_name(&self.node.config(), node), duration(every));
        Ok(format!("{node} copies {} to {target} every {every}; 'pulsar replicate status' shows the runs", fs.name))
    }

    pub(super) async fn remove_replica(&self, fs: &Opened, target: &str) -> Outcome<String> {
        let file = fs.consent(&Settings::load(&self.config)?, target, &fs.replica(target)?);
        fs.change(SnapshotCommand::Replicate(target.into(), None)).await?;
        // Another node may have got the order.
        let _ = std::fs::remove_file(file);
        let (all, origin, name) = (fs.snapshots(), Origin::Replication(target.into()), &fs.name);
        let left = all.shown().filter(|snapshot| snapshot.title.origin == origin).map(|snapshot| snapshot.title.name.as_str());
        let advice = match Vec::from_iter(left).join(" ") {
            left if left.is_empty() => left,
            left => format!(
                "\na new replication and the way back need its snapshots; to free them: pulsar snapshot delete {name} {left}"
            ),
        };
        Ok(format!("{name} is no longer copied to {target}, which keeps its files{advice}"))
    }

    /// Prepares a run, if this node may carry it out.
    fn runner<'a>(&'a self, fs: &'a Opened, target: &'a str, urge: Urge, meter: &'a Meter) -> Outcome<Runner<'a>> {
        let (replica, settings) = (fs.replica(target)?, Settings::load(&self.config)?);
        let address: Address = target.parse().map_err(Failure::new)?;
        let is_reachable = address.is_remote() || replica.node == self.node.cluster().local();
        let has_consent = fs.consent(&settings, target, &replica).exists() || settings.allow.iter().any(|user| user == "root");
        if !is_reachable || !has_consent {
            let node = node_name(&self.node.config(), replica.node);
            bail!("{node} runs the replication to {target}; run it there, or repeat 'pulsar replicate add' here");
        }
        Ok(Runner { fs, target, address, replica, config: &self.config, urge, options: RunOptions::default(), meter })
    }

    /// Carries out a run, and records its result. The caller has the target's token.
    async fn replicate(&self, fs: &Opened, target: &str, urge: Urge, meter: &Meter) -> Outcome<String> {
        let (runner, mut views) = (self.runner(fs, target, urge, meter)?, self.node.cluster().view());
        let result = tokio::select! {
            biased;
            _ = views.wait_for(|view| !view.config.snapshots_of(fs.id).replicas.contains_key(target)) => bail!("somebody has removed the replication meanwhile"),
            result = Box::pin(runner.run()) => result,
        };
        let (name, before) = (&fs.name, &runner.replica);
        match result {
            Ok((run, Receipt { has_gaps, warnings, .. })) => {
                let state = if has_gaps { "incomplete" } else { "current" };
                let text = format!("{name} -> {target}: {state}; this run {} in {} s", human(run.bytes), run.seconds);
                let text = if warnings.is_empty() { text } else { format!("{text}; {warnings}") };
                if before.failure.stopped_by.is_some() || before.failure.has_gaps != has_gaps || before.last.is_none() {
                    self.node.events().add(Kind::Task, has_gaps, text.clone());
                } else if !warnings.is_empty() {
                    tracing::warn!("{text}");
                }
                Ok(text)
            }
            Err(failure) => {
                let text = format!("cannot copy {name} to {target}: {failure}");
                if before.failure.stopped_by.is_none() {
                    self.node.events().add(Kind::Task, true, text.clone());
                }
                if before.failure.stopped_by.as_ref() != Some(&failure.message) {
                    fs.change(SnapshotCommand::Ran(target.into(), Err(failure.message))).await?;
                }
                Err(Failure::new(text))
            }
        }
    }

    pub(super) async fn replicate_now(&self, fs: &Opened, target: &str, urge: Urge, meter: &Meter) -> Outcome<String> {
        self.runner(fs, target, urge, meter)?;
        loop {
            if let Some(_turn) = fs.turn(target).await? {
                return self.replicate(fs, target, urge, meter).await;
            }
            meter.set("waiting for another run", 0, 0);
        }
    }

    async fn replicate_if_due(&self, fs: &str, target: &str) -> Outcome<()> {
        let (fs, meter) = (Opened::new(&self.node, fs).await?, Meter::default());
        self.runner(&fs, target, Urge::Timetable, &meter)?;
        let turn = fs.turn(target).await?.ok_or_else(|| Failure::new("another run has not ended"))?;
        if due_in(&fs.replica(target)?, now(&self.node)) == 0 {
            self.replicate(&fs, target, Urge::Timetable, &meter).await?;
        }
        drop(turn);
        Ok(())
    }

    /// Starts the runs that are due. A replication belongs to its node, and to all others while that one is down.
    pub(crate) async fn follow_replicas(self: Arc<Self>) {
        let (mut runs, mut busy) = (JoinSet::new(), BTreeSet::new());
        loop {
            tokio::time::sleep(LOOK).await;
            while let Some(Ok(ended)) = runs.try_join_next() {
                busy.remove(&ended);
            }
            let (cluster, config) = (self.node.cluster(), self.node.config());
            for (id, fs, target, replica) in all(&config).filter(|_| cluster.lease_valid()) {
                let is_own = replica.node == cluster.local() || !config.up().contains(&replica.node);
                // New orders end the pause after a failure.
                let key = (id, target.clone(), replica.added);
                if is_own && due_in(replica, now(&self.node)) == 0 && busy.insert(key.clone()) {
                    let (this, fs, pause) = (self.clone(), fs.to_owned(), RETRY_MAX.min(Duration::from_secs(replica.every)));
                    runs.spawn(async move {
                        if let Err(error) = Box::pin(this.replicate_if_due(&fs, &key.1)).await {
                            tracing::debug!("no run of a replication: {error}");
                            tokio::time::sleep(pause).await;
                        }
                        key
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Run;

    #[test]
    fn a_wrong_clock_stops_no_replication() {
        let replica = Replica { every: 60, last: Some(Run { as_of: 1000, ..Run::default() }), ..Replica::default() };
        assert_eq!([100, 999, 1050, 1060, 5000].map(|now| due_in(&replica, now)), [0, 61, 10, 0, 0]);
        assert_eq!([100, 1120, 1121].map(|now| is_overdue(&replica, now)), [false, false, true]);
    }
}
