//! Runs the planner ahead on a copy of the configuration. Commands and reports use that to say what
//! will happen.

use super::{HealingObstacle, next_change, next_repair};
use crate::config::{
    Applied, Class, ClassCommand, Command, Config, Drainee, HealingSwitch, Member, MemberState,
    Part, PoolCommand, SoleCopyCommand,
};
use crate::ids::{Epoch, Incarnation, MirrorId, NodeId};
use crate::{VecMap, VecSet};
use std::cell::LazyCell;

/// No plan needs more rounds than this for each mirror.
const ROUNDS_PER_MIRROR: usize = 32;

/// Finishes all resyncs that have a source, and all zeroing.
pub(super) fn finish_work(config: &mut Config) {
    let sourced = config
        .mirrors
        .iter()
        .filter(|(_, mirror)| mirror.members.iter().any(|copy| config.is_current(copy)));
    let copies =
        sourced.flat_map(|(id, mirror)| mirror.members.iter().map(move |copy| (*id, copy)));
    let copies = copies
        .filter(|(_, copy)| matches!(copy.state, MemberState::Syncing { .. }))
        .map(|(id, copy)| (id, copy.disk));
    config.apply(&Command::MembersSynced {
        copies: copies.collect(),
        epoch: config.epoch,
    });

    config.assume_cleared();
}

fn run_ahead(mut config: Config, next: fn(&Config) -> Option<Command>) -> Config {
    for _ in 0..ROUNDS_PER_MIRROR * (config.mirrors.len() + 1) {
        finish_work(&mut config);
        if next(&config).is_none_or(|command| matches!(config.apply(&command), Applied::Refused(_)))
        {
            break;
        }
    }
    config
}

/// The configuration after all repairs, if all goes well.
pub fn mended(config: &Config) -> Config {
    run_ahead(config.clone(), next_repair)
}

/// The configuration after all repairs and all balancing, if all goes well and nobody stops it.
pub fn balanced(config: &Config) -> Config {
    let mut config = config.clone();
    config.pool.is_stopped = false;
    run_ahead(config, next_change)
}

/// The configuration after an administrator has removed a dead node, and all repairs have ended.
/// The file systems whose only current copies it has are gone with it.
pub(super) fn without(config: &Config, node: NodeId) -> Config {
    let lost = config.only_on(|disk| config.node_of(disk) == Some(node));
    let lost: VecSet<_> = lost
        .into_iter()
        .map(|(mirror, _)| config.mirrors[&mirror].fs)
        .collect();
    let mut config = config.clone();
    for fs in lost {
        drop(config.apply(&Command::FsDelete { fs }));
    }

    for node in config.nodes.values_mut() {
        node.voter = false;
    }
    declare_dead(&mut config, node);
    config.apply(&Command::NodeRemove {
        node,
        accept_loss: false,
    });
    run_ahead(config, next_repair)
}

fn declare_dead(config: &mut Config, node: NodeId) {
    for node in config.nodes.values_mut() {
        node.recovered = node.changed;
    }
    config.apply(&Command::NodesDown {
        nodes: vec![(node, Incarnation(u64::MAX))],
    });
}

/// What the healing achieves by itself after the death of one node.
pub(super) struct TrialHealing {
    /// The mirrors that get no stand-in.
    pub unhealed: VecMap<MirrorId, HealingObstacle>,
    /// The parts that have such a mirror, or get a stand-in outside their class.
    pub overflowing: VecSet<Part>,
}

/// Lets a node die, and asks the planner of the stand-ins, even if the healing is stopped.
pub(super) fn try_healing(config: &Config, node: NodeId) -> TrialHealing {
    let mut config = config.clone();
    config.stand_ins.switch = HealingSwitch::On;
    declare_dead(&mut config, node);
    let plan = config.plan_on_roomy_storage(&config.copies_on(&config.absentees().disks));

    let mut mirrors = Vec::from_iter(plan.unhealed.keys().copied());
    if let Some(command) = &plan.command {
        config.apply(command);
    }
    for &(id, disk) in config.stand_ins.all() {
        if !config.is_in_class(disk, config.wanted_class(id)) {
            mirrors.push(id);
        }
    }

    TrialHealing {
        unhealed: plan.unhealed,
        overflowing: mirrors
            .iter()
            .filter_map(|id| config.part_of(*id))
            .collect(),
    }
}

/// The work that the repairs leave undone now, and that the healing would after a node's death.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Healing {
    /// The parts with copies that cannot return to their class.
    pub misplaced: VecSet<Part>,
    /// The nodes after whose loss some copies would get no stand-in.
    pub unhealable: Vec<NodeId>,
    /// Those of them for which the other disks lack the space. The rest lack a node or a source.
    pub lacking_space: Vec<NodeId>,
    /// The nodes after whose loss a class could not hold all the copies that it has now.
    pub overflows: VecSet<(Class, NodeId)>,
}

/// Tries the loss of each node.
pub fn healing(config: &Config) -> Healing {
    let config = mended(config);
    let mut healing = Healing::default();
    healing
        .misplaced
        .extend(config.misplaced_blocks().keys().copied());

    for &node in config.nodes.keys().filter(|id| config.has_copies(**id)) {
        let trial = try_healing(&config, node);
        if !trial.unhealed.is_empty() {
            healing.unhealable.push(node);
        }
        if trial
            .unhealed
            .values()
            .any(|why| *why == HealingObstacle::Pool)
        {
            healing.lacking_space.push(node);
        }

        let classes = trial
            .overflowing
            .iter()
            .filter_map(|part| config.class_for(*part));
        healing.overflows.extend(classes.map(|class| (class, node)));
    }
    healing
}

/// The effect of a command on the copies.
#[derive(Debug)]
pub struct Preview {
    /// The configuration after the command. It has all the copies that the planner will add, as
    /// empty ones.
    pub after: Config,
    /// The mirrors whose copies change.
    pub mirrors: VecSet<MirrorId>,
    /// The configuration after all moves that the command causes.
    pub end: Config,
}

/// Tries a command.
///
/// # Errors
/// If the cluster would refuse it, or could not carry it out. The text says what to do.
pub fn preview(before: &Config, command: &Command) -> Result<Preview, String> {
    let mut after = before.clone();
    if let Applied::Refused(why) = after.apply(command) {
        return Err(why);
    }

    let end = mended(&after);
    require_space(before, &after, &end, command)?;
    require_space_in_class(&end, command)?;
    let disks = |members: &[Member]| VecSet::from_iter(members.iter().map(|copy| copy.disk));
    let mut mirrors = VecSet::new();
    for (id, mirror) in &mut after.mirrors {
        let had = before.mirrors.get(id);
        let has = disks(&mirror.members);
        let last = &end.mirrors[id].members;
        mirrors.extend(
            had.is_some_and(|had| disks(&had.members) != disks(last))
                .then_some(*id),
        );
        let new = last.iter().filter(|copy| !has.contains(&copy.disk));
        mirror.members.extend(new.map(|copy| Member {
            state: MemberState::Syncing { since: Epoch(0) },
            ..copy.clone()
        }));
    }

    Ok(Preview {
        after,
        mirrors,
        end,
    })
}

/// Refuses the choice of a class that cannot take all copies in the `end`.
fn require_space_in_class(end: &Config, command: &Command) -> Result<(), String> {
    let Command::Pool(PoolCommand::Classes(command)) = command else {
        return Ok(());
    };
    let (part, class) = match *command {
        ClassCommand::SetData(fs, Some(class)) => (Part::from(fs), class),
        ClassCommand::SetStructures(fs, Some(class)) => (Part::structures(fs), class),
        _ => return Ok(()),
    };
    end.require_class(part)?;

    let mut stuck = end.misplaced();
    stuck.retain(|(mirror, _)| end.part_of(*mirror) == Some(part));
    let mirrors = || stuck.iter().map(|(mirror, _)| &end.mirrors[mirror]);
    let name = &end.filesystems[&part.fs].name;
    if mirrors().any(|mirror| !end.is_complete(mirror)) {
        return Err(format!(
            "{name} cannot move to class {class} while some of its copies are missing or out of \
             reach; see 'pulsar status'"
        ));
    }

    let mib: u64 = mirrors().map(|mirror| mirror.backed_blocks() / 256).sum();
    if mib > 0 {
        return Err(format!(
            "class {class} has no room for {mib} MiB of the copies of {name}: add disks of that \
             class, run 'pulsar fs trim {name}', or move another file system out of it"
        ));
    }
    Ok(())
}

/// Refuses a wish that the planner cannot meet in the `end`.
fn require_space(
    before: &Config,
    after: &Config,
    end: &Config,
    command: &Command,
) -> Result<(), String> {
    let name = |drainee| match drainee {
        Drainee::Node(node) => after
            .nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.name.clone()),
        Drainee::Disk(disk) => disk.to_string(),
    };
    let (drainee, what) = match *command {
        Command::NodeLeave { node, leave: true } => (
            Drainee::Node(node),
            format!("{} cannot leave", name(Drainee::Node(node))),
        ),
        Command::DiskLeave { disk, leave: true }
        | Command::Pool(PoolCommand::SoleCopies(SoleCopyCommand::Remove(disk))) => {
            (Drainee::Disk(disk), format!("{disk} cannot leave"))
        }
        Command::Pool(
            PoolCommand::Drain(drainee, true)
            | PoolCommand::SoleCopies(SoleCopyCommand::Drain(drainee)),
        ) => (drainee, format!("cannot drain {}", name(drainee))),
        Command::Pool(PoolCommand::SetCopies(fs, copies)) => {
            let lacks = |id: MirrorId| end.mirrors[&id].fs == fs;
            let is_fewer = after
                .mirrors
                .values()
                .any(|mirror| mirror.fs == fs && mirror.members.len() > copies.into());
            return match end.lacking().any(lacks) && !is_fewer {
                true => Err(format!(
                    "{copies} copies need room on {copies} running nodes; add a node or disks"
                )),
                false => Ok(()),
            };
        }
        Command::Pool(PoolCommand::SetSpread(fs, Some(ref key))) => {
            return match end
                .mirrors
                .values()
                .find(|mirror| mirror.fs == fs && !end.is_spread(mirror))
            {
                Some(mirror) => Err(format!(
                    "spread={key} needs room on running nodes with {} different labels; see \
                     'pulsar node list', and label the nodes with 'pulsar node label NODE \
                     {key}=VALUE'",
                    end.wanted(mirror)
                )),
                None => Ok(()),
            };
        }
        _ => return Ok(()),
    };

    let is_stuck =
        |copy: &Member| end.covers(drainee, copy.disk) && !end.disks[&copy.disk].is_out();

    // The wish can also take the place on which an earlier drain counts.
    let lacked = LazyCell::new(|| VecSet::from_iter(mended(before).lacking()));
    let stuck = end
        .lacking()
        .filter(|id| end.mirrors[id].members.iter().any(is_stuck) || !lacked.contains(id));
    let stuck = stuck.map(|id| &end.mirrors[&id]);
    match stuck
        .map(|mirror| mirror.backed_blocks() / 256)
        .sum::<u64>()
    {
        0 => Ok(()),
        mib => Err(format!(
            "{what}: there is no room for {mib} MiB of its copies on nodes that do not have them \
             already; add a node, or a disk to such a node, or run 'pulsar fs trim'{}",
            end.stand_in_advice()
        )),
    }
}
