//! `pulsar recover`: continues the cluster from one node, when a majority of its voters is lost for
//! good or has lost its state. It also ends a split, and admits a clone.

use super::DaemonChoice;
use super::consent::Consent;
use crate::daemons;
use crate::setup::small_runtime;
use clap::Args;
use cluster::config::{Config, MemberState, MirrorInfo};
use cluster::{BLOCK_SIZE, NodeId};
use consensus::raft::lost::Report;
use consensus::shell::survivor::{Reports, Survivor};
use daemon::clones;
use daemon::disks::labels;
use daemon::mounts::keep::loss_notes::Note;
use daemon::settings::Settings;
use failure::{Context, Outcome, bail};
use mirror::config_copy::ConfigCopy;
use reports::losses::Cause;
use reports::size::human;
use reports::status::node_name;
use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout for connecting to another node's daemon.
const ANSWER_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    /// Continue with this node alone, and discard the data that only lost nodes have. Without this
    /// option, only show what would be lost
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    consent: Consent,
    /// After a split, discard this node's side instead, and rejoin the other side. Needs
    /// --accept-loss
    #[arg(long)]
    rejoin: bool,
    /// Let this clone take the place of its original, which is shut down for good
    #[arg(long, conflicts_with_all = ["accept_loss", "rejoin"])]
    admit_clone: bool,
}

/// Other nodes whose daemons accept a connection.
fn alive(config: &Config, me: NodeId) -> Vec<NodeId> {
    let answers = |addr: &str| {
        let found = addr.to_socket_addrs().into_iter().flatten().next();
        found.is_some_and(|addr| TcpStream::connect_timeout(&addr, ANSWER_MAX).is_ok())
    };
    let others = config.nodes.iter().filter(|(id, _)| **id != me);
    others
        .filter(|(_, node)| answers(&node.addr))
        .map(|(id, _)| *id)
        .collect()
}

/// The running nodes with a Raft state that could continue the cluster. A node that gives no report
/// counts.
fn voting(alive: &[NodeId], reports: &Reports, me: &Survivor) -> Vec<NodeId> {
    let stored: Vec<NodeId> = alive
        .iter()
        .copied()
        .filter(|id| !reports.get(id).is_some_and(Report::is_lost))
        .collect();
    let is_old = |id| {
        reports
            .get(id)
            .is_some_and(|report| report.rank() < Some(me.config.rank()))
    };

    if me.has_forgotten && stored.iter().all(is_old) {
        Vec::new()
    } else {
        stored
    }
}

/// Describes how much of each file system has no current copy on this node.
fn missing(config: &Config, me: NodeId) -> Vec<String> {
    let mut none = BTreeMap::<&str, u64>::new();
    let mut old = BTreeMap::<&str, u64>::new();
    for mirror in config.mirrors.values() {
        let Some(fs) = config.filesystems.get(&mirror.fs) else {
            continue;
        };

        let here = |mirror: &MirrorInfo| {
            mirror
                .members
                .iter()
                .find(|copy| config.node_of(copy.disk) == Some(me))
                .map(|c| c.state)
        };
        let which = match here(mirror) {
            Some(MemberState::InSync) => continue,
            Some(_) => &mut old,
            None => &mut none,
        };
        *which.entry(&fs.name).or_default() += mirror.backed_blocks() * BLOCK_SIZE as u64;
    }

    let none = none.into_iter().map(|(fs, size)| {
        format!(
            "  file system {fs}: {} has no copy on this node",
            human(size)
        )
    });
    let old = old.into_iter().map(|(fs, size)| {
        format!(
            "  file system {fs}: {} has only an older copy on this node",
            human(size)
        )
    });
    none.chain(old).collect()
}

/// The configurations that this node's disks carry.
fn carried(settings: &Settings) -> Outcome<Vec<ConfigCopy>> {
    small_runtime()?.block_on(async {
        let mut all = Vec::new();
        for disk in &settings.disks {
            let found = labels::carried(&disk.path).await;
            all.extend(found.into_iter().map(|(_, copy)| copy));
        }
        Ok(all)
    })
}

/// Whether a disk that is too small for the configuration may have served under a later one than
/// `config`. That one stems from the disks if the node `has_forgotten`.
fn may_have_outdated_maps(config: &Config, has_forgotten: bool, carried: &[ConfigCopy]) -> bool {
    let mut epochs = carried.iter().filter_map(|copy| copy.outgrown_in);
    let is_reliable =
        |copy: &ConfigCopy| copy.outgrown_in.is_none() && copy.config.rank() >= config.rank();
    epochs.any(|epoch| epoch > config.epoch || has_forgotten && !carried.iter().any(is_reliable))
}

fn require_current_maps(node: &Survivor, carried: &[ConfigCopy]) -> Outcome<()> {
    // The node would take the newer copies for leftovers in its free space, and zero them.
    if may_have_outdated_maps(&node.config, node.has_forgotten, carried) {
        bail!(
            "the configuration has become too large for this node's disks, so this state may not \
             show where their data lies; run 'pulsar recover' on a node with a larger disk or a \
             current raft.redb, or copy the files out with 'pulsar salvage'"
        );
    }
    Ok(())
}

fn names(config: &Config, nodes: &[NodeId]) -> String {
    Vec::from_iter(nodes.iter().map(|id| node_name(config, *id))).join(", ")
}

/// Fails if the cluster needs no recovery, or if another node must do it.
fn require_need(node: &Survivor, alive: &[NodeId], reports: &Reports) -> Outcome<()> {
    let me = node.node();
    let config = &node.config;
    let mut voting = voting(alive, reports, node);
    voting.retain(|id| config.nodes[id].voter);

    let voters = config.nodes.values().filter(|node| node.voter).count();
    let votes_here =
        usize::from(!node.has_forgotten && config.nodes.get(&me).is_some_and(|node| node.voter));
    if voters == 1 && votes_here == 1 {
        bail!("this node is already the only voter and needs no recovery: run 'pulsar start'");
    }

    if voting.len() + votes_here > voters / 2 {
        bail!(
            "with {} and this node, the cluster has its majority: run 'pulsar start' here. If \
             'pulsar status' reports a split, all nodes of the other side must rejoin first",
            names(config, &voting)
        );
    }

    let newest = reports.iter().max_by_key(|(_, report)| report.rank());
    if let Some((id, _)) = newest.filter(|(_, report)| report.rank() > Some(config.rank())) {
        let name = node_name(config, *id);
        bail!("{name} knows a later state: run 'pulsar stop' and 'pulsar recover' there");
    }
    Ok(())
}

/// Whether a node with disks offers no configuration, as after `--rejoin`.
fn has_given_up(config: &Config, node: NodeId, report: &Report) -> bool {
    report.rank().is_none() && config.disks.values().any(|disk| disk.node == node)
}

fn describe_loss(all_follow: bool, some_rejoin: bool, missing: &[String]) {
    if all_follow && some_rejoin {
        say!(
            "No node is absent. The nodes that have run 'pulsar recover --rejoin' erase their \
             copies, and lose the files that only their side has."
        );
    } else if all_follow {
        say!("No node is absent, and none knows a later state. All nodes keep their copies.");
    } else if missing.is_empty() {
        say!(
            "It has a copy of everything. Only writes that the other nodes accepted while it was \
             away are lost."
        );
    } else {
        say!(
            "If the other nodes do not come back, this data is lost or reverts to an older state:"
        );
        for line in missing {
            say!("{line}");
        }
    }
}

/// Makes this node the only voter. Returns the place of its previous state.
fn go_on_alone(node: Survivor, dir: &Path) -> Outcome<PathBuf> {
    // The note comes first, so that no crash hides the loss.
    let note = Note::unbounded(Cause::Accepted);
    let noted = note
        .leave(dir)
        .context(|| format!("cannot write to {}; nothing was changed", dir.display()));
    let kept = noted.and_then(|()| {
        node.go_on_alone()
            .context(|| "cannot continue with this node alone; nothing was changed".into())
    });

    if kept.is_err() {
        let _ = note.withdraw(dir);
    }
    kept
}

/// Names the steps that follow a recovery.
fn advise(all_follow: bool, missing: &[String]) {
    say!(
        "Next: 'pulsar start', and 'mount -a' if a mount was still waiting. Running nodes then \
         rejoin."
    );

    if !all_follow {
        say!(
            "Run 'pulsar node remove NAME --accept-loss' for each lost node, then 'pulsar token' \
             for new ones. If a node's disks still work, do not remove it: name them in 'pulsar \
             join' on a new system."
        );
    }

    if !missing.is_empty() {
        say!(
            "Before you remove the last lost node, copy all data that is still readable: a file \
             system that lacks parts must then be deleted."
        );
    }
}

/// Gives up this node's side of a split.
fn rejoin(node: Survivor, settings: &Settings, args: &RecoverArgs) -> Outcome<u8> {
    let name = node_name(&node.config, node.node());
    if node.config.nodes.len() == 1 {
        bail!("{name} is the only node, so it has no other side to rejoin: run 'pulsar start'");
    }

    say!(
        "When {name} rejoins, it erases its copies, and gets new ones from the other side. Files \
         that only this side has are then lost. 'pulsar salvage' can copy them out first."
    );
    // Only the side that stays knows its copies, mounts and snapshots, and it is out of reach.
    say!(
        "If 'pulsar status' on the other side reports no_current_copy, those file systems revert \
         to the copies of this side. Programs that use them must then restart, and their \
         snapshots may change."
    );

    if !args.accept_loss {
        say!("Nothing was changed. To rejoin, run 'pulsar recover --rejoin --accept-loss'.");
        return Ok(0);
    }

    // The side that stays runs nearly the same line, so an administrator can confuse the two.
    args.consent
        .obtain(&[format!("This discards the side of {name}.")])?;

    // After a crash, programs still wait with the open files of this side. The other side need not
    // revert, and nothing else would then end these descriptors.
    daemons::stop_daemon(settings, daemon::STOP_TIME_MAX)?;
    node.rejoin()
        .context(|| "cannot give up this node's state".into())?;
    say!(
        "Next: do the same on all other nodes of this side. Then run 'pulsar start' on each, and \
         follow 'pulsar status'."
    );
    Ok(0)
}

pub(super) fn run(place: &DaemonChoice, args: &RecoverArgs) -> Outcome<u8> {
    let settings = Settings::load(&place.config_file())?;
    if args.admit_clone {
        clones::admit(&settings.state_dir)?;
        say!("This machine may now take the place of its original. Next: 'pulsar start'.");
        return Ok(0);
    }
    clones::check(&settings.state_dir)?;

    let carried = carried(&settings)?;
    let kept = carried.iter().map(|copy| &copy.config);
    let kept = kept.max_by_key(|config| config.rank()).cloned();
    let node = Survivor::find(&settings.state_dir, kept)
        .context(|| "cannot use this node's state".into())?;
    if args.rejoin {
        return rejoin(node, &settings, args);
    }

    let me = node.node();
    let config = node.config.clone();
    let alive = alive(&config, me);
    say!(
        "{} knows the state of cluster {} up to epoch {}.",
        node_name(&config, me),
        config.name,
        config.epoch.0
    );
    if node.has_forgotten {
        say!("Its file raft.redb is lost or old, so this state comes from its disks.");
    }

    let reports = if alive.is_empty() {
        Reports::new()
    } else {
        // Without its address this node hears nothing, and counts every running voter.
        small_runtime()?
            .block_on(node.inquire(settings.address()?, &alive))
            .unwrap_or_default()
    };

    require_need(&node, &alive, &reports)?;
    require_current_maps(&node, &carried)?;

    // A node that has reported knows nothing later, and follows this one with its copies.
    let all_follow = config
        .nodes
        .keys()
        .all(|id| *id == me || reports.contains_key(id));
    let missing = if all_follow {
        Vec::new()
    } else {
        missing(&config, me)
    };

    if !alive.is_empty() && !all_follow {
        say!(
            "Also running: {}. Recover on the node that knows the newest epoch; the others then \
             follow it.",
            names(&config, &alive)
        );
    }

    let some_rejoin = reports
        .iter()
        .any(|(id, report)| has_given_up(&config, *id, report));
    describe_loss(all_follow, some_rejoin, &missing);
    if !args.accept_loss {
        say!(
            "Nothing was changed. To continue with this node alone, run 'pulsar recover \
             --accept-loss'."
        );
        say!(
            "Never run it while the other nodes may still be running, or on two nodes: both sides \
             would accept writes, and one side would lose its own."
        );
        return Ok(0);
    }

    let text = "This discards all writes that only absent nodes have.";
    if !all_follow {
        args.consent.obtain(&[text.into()])?;
    }

    let kept = go_on_alone(node, &settings.state_dir)?;
    say!(
        "This node is now the only voter. Its previous state is in {}.",
        kept.display()
    );
    advise(all_follow, &missing);
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::testing::three;

    #[test]
    fn parts_without_a_copy_are_reported() {
        let config = three();
        let told = missing(&config, NodeId(1));
        assert_eq!(
            told,
            ["  file system data: 1.0 GiB has no copy on this node"]
        );
    }

    #[test]
    fn outgrown_disks_need_a_current_state() {
        let config = reports::testing::three();
        let copy = |outgrown_in| ConfigCopy {
            number: 1,
            config: config.clone(),
            store: None,
            outgrown_in,
        };
        let [large, small] = [None, Some(config.epoch)].map(copy);
        let later = copy(Some(cluster::Epoch(config.epoch.0 + 1)));

        assert!(!may_have_outdated_maps(
            &config,
            true,
            &[large, small.clone()]
        ));
        let small = [small];
        assert!(may_have_outdated_maps(&config, true, &small));
        assert!(!may_have_outdated_maps(&config, false, &small));
        assert!(may_have_outdated_maps(&config, false, &[later]));
    }
}
