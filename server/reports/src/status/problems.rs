//! Finds the problems of nodes, disks, copies and file systems, each with what to do.

use super::{
    BLOCK, Facts, Problem, ProblemCode, Severity, good_nodes, list, node_name, wanted_copies,
};
use crate::outdated_copies::whole_fallback;
use crate::rules::departures::require_replaceable;
use crate::rules::sole_copies::{can_give_up, has_only_stranded};
use cluster::config::{Applied, Config, DiskHealth, Drainee, MemberState, MirrorInfo, Need};
use cluster::{DiskId, MirrorId, NodeId, VecSet, View, planner};
use failure::Cause;
use std::collections::{BTreeMap, BTreeSet};

const NO_OLDER_COPY: &str =
    "no older copy is whole: restore a backup, or copy the rest out with 'pulsar salvage'";

pub(super) fn problems(view: &View, facts: &Facts, lost: &[MirrorId], out: &mut Vec<Problem>) {
    let config = &*view.config;
    of_nodes(view, facts, out);
    of_disks(config, facts, out);
    of_unopened_disks(config, facts, out);
    of_full_places(config, facts, out);
    of_copies(config, facts, out);
    of_lost_mirrors(config, facts, lost, out);
    of_filesystems(config, out);
    of_voters(config, out);
    of_domains(config, out);
}

fn of_nodes(view: &View, facts: &Facts, out: &mut Vec<Problem>) {
    let config = &*view.config;
    let starts_here = |node: NodeId| facts.is_starting && node == view.me;
    for (id, node) in config
        .nodes
        .iter()
        .filter(|(id, n)| !n.up && !starts_here(**id))
    {
        let name = &node.name;
        let addr = &node.addr;
        let port = node.addr.rsplit(':').next().unwrap_or("?");
        let (code, state) = if node.incarnation.0 == 0 {
            (ProblemCode::NodeNeverUp, "has not started yet")
        } else {
            (ProblemCode::NodeDown, "is down")
        };
        let start = format!(
            "start pulsard there ('systemctl start pulsard', or 'pulsar start'); if it is \
             running, check that port {port} is open for UDP and TCP, and restart no other node \
             until it is back; if only its disks are left, name them in 'pulsar join' on a new \
             system; if the machine is lost, run 'pulsar node remove {name}'"
        );
        let action = if facts.save_failures.contains_key(id) {
            "solve cannot_save: its daemon runs, and has stepped back until it can save".into()
        } else {
            start
        };

        let what = format!("node {name} ({addr}) {state}");
        out.push(Problem::new(code, what, action).of_node(name));
    }
}

/// One SSD takes several disks with it, so they share a problem.
fn of_ssds(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    let mut ssds = BTreeMap::<_, Vec<DiskId>>::new();
    for (node, hardware) in &facts.hardware {
        for (id, ssd) in &hardware.lost_fronts {
            let disk = config.disks.get(id);
            if disk.is_some_and(|disk| disk.is_out() && disk.node == *node) {
                ssds.entry((*node, ssd)).or_default().push(*id);
            }
        }
    }

    for ((id, ssd), disks) in ssds {
        let node = node_name(config, id);
        let what = format!(
            "the SSD {ssd} of node {node} has failed, hangs or is missing, and with it {}",
            list(disks.iter().map(ToString::to_string))
        );
        let action = format!(
            "if only its connection was at fault, repair that, and run 'pulsar restart' on \
             {node}; otherwise insert a new SSD, and run {}",
            way_to_replace_ssd(config, &disks)
        );
        let problem = Problem::new(ProblemCode::SsdFailed, what, action);
        out.push(problem.of_device(config, id, ssd).naming_disks(disks));
    }
}

fn of_disks(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    of_ssds(config, facts, out);
    for (id, disk) in &config.disks {
        if disk.is_out() {
            out.push(of_absent_disk(config, facts, *id).of_disk(config, *id));
        }
    }
}

/// Describes a disk that is out of service.
fn of_absent_disk(config: &Config, facts: &Facts, id: DiskId) -> Problem {
    let disk = &config.disks[&id];
    let place = format!("disk {id} on node {}", node_name(config, disk.node));
    let code = match disk.health {
        DiskHealth::Missing if facts.silent.contains(&id.0) => ProblemCode::DiskSilent,
        DiskHealth::Missing => ProblemCode::DiskMissing,
        _ => ProblemCode::DiskFaulted,
    };
    let replace = way_to_replace(config, facts, id);

    let mut lost_fronts = facts.hardware.values().flat_map(|node| &node.lost_fronts);
    if lost_fronts.any(|(lost, _)| *lost == id) {
        let what = format!("{place} has lost its front; the cluster no longer uses it");
        let action = "repair or replace its SSD, and leave the disk in place";
        Problem::new(code, what, action)
    } else if has_only_stranded(config, Drainee::Disk(id)) {
        let what = format!("{place} is out of service, and all its other copies have moved");
        let action = "solve no_current_copy; the disk needs no replacement any more";
        Problem::new(code, what, action)
    } else if code == ProblemCode::DiskFaulted {
        let what = format!("{place} failed; the cluster no longer uses it");
        let action = format!(
            "if a cable or the controller was at fault, repair it and restart pulsard there: \
             the cluster then updates the disk and uses it again; if the disk is broken, insert \
             a new one and run {replace} on that node"
        );
        Problem::new(code, what, action)
    } else if code == ProblemCode::DiskSilent {
        let what = format!(
            "{place} does not respond, keeps dropping out or cannot write; the cluster does not \
             use it now"
        );
        let check = if is_full(facts, id) {
            "free some space"
        } else {
            "check the kernel log, the cable and the controller"
        };
        let then = "the cluster uses the disk again once it responds, after a pause if it has \
                    dropped out before";
        let action = format!("{check} there; {then}; if the disk is lost, run {replace}");
        Problem::new(code, what, action)
    } else {
        let what = format!(
            "{place} is missing: pulsard could not open it when it started, and runs without it"
        );
        let connect = "connect the disk or correct its path in the configuration file, then \
                       restart pulsard there; if that file lacks the disk, run 'pulsar disk adopt \
                       PATH' there";
        let action = format!("{connect}; if the disk is lost, run {replace}");
        Problem::new(code, what, action)
    }
}

/// The disk that had this path when it last worked, if `of_disks` reports it.
fn absent_disk_at(config: &Config, facts: &Facts, node: NodeId, path: &str) -> Option<DiskId> {
    for (id, disk) in &config.disks {
        let devices = facts.inventory.get(&disk.uuid);
        let had_path = disk.node == node && devices.is_some_and(|devices| devices.path == path);
        if had_path && disk.is_out() {
            return Some(*id);
        }
    }
    None
}

fn of_unopened_disks(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    for (node, path, why) in &facts.disk_errors {
        let name = node_name(config, *node);
        let absent_disk = absent_disk_at(config, facts, *node, path);
        // The error advises `disk add`, which is wrong for a disk that the cluster already has.
        let why = match absent_disk {
            Some(disk) if why.cause == Some(Cause::NoLabel) => {
                format!("disk {disk} was there, but now no label is found")
            }
            _ => why.to_string(),
        };
        let what = format!("node {name} cannot use disk {path}: {why}");

        let hardware = facts.hardware.get(node);
        let mut lost_fronts = hardware.into_iter().flat_map(|found| &found.lost_fronts);
        let had_fronts = lost_fronts.any(|(_, ssd)| ssd == path);
        let check = "check the device and its path in the configuration file, then restart pulsard \
                     there; if you have replaced or removed the device, delete its entry first";
        let action = if had_fronts {
            "this path had the SSD with the fronts, so do not add it as a disk; see ssd_failed"
                .into()
        } else if let Some(disk) = absent_disk {
            format!("repair or replace disk {disk}, as the problem of that disk says")
        } else {
            check.into()
        };

        let mut problem = Problem::new(ProblemCode::DiskNotOpened, what, action);
        problem.is_detail = had_fronts || absent_disk.is_some();
        out.push(problem.of_device(config, *node, path));
    }
}

/// The command that replaces a lost disk, or the way around it if it would refuse.
fn way_to_replace(config: &Config, facts: &Facts, disk: DiskId) -> String {
    let front = facts.disks.get(&disk.0).and_then(|own| own.front.as_ref());
    let mut replace = format!("'pulsar disk replace {disk} PATH'");
    // Either half may be the one that hangs.
    if let Some(ssd) = front {
        replace += &format!(
            " (or 'pulsar disk replace-ssd {disk} PATH', if 'dmesg' blames its SSD {ssd})"
        );
    }
    if is_full(facts, disk) {
        return replace;
    }

    let front = front.or_else(|| facts.inventory.ssd_of(&config.disks[&disk].uuid));
    let front = front.map_or_else(String::new, |ssd| format!(" --front {ssd}"));
    match config.most_needed(disk).map(|copy| copy.need) {
        None => replace,
        Some(Need::Fallback) if whole_fallback(config, disk).is_none() => replace,
        Some(Need::Irreplaceable) if require_replaceable(config, disk).is_ok() => replace,
        Some(Need::Fallback | Need::Irreplaceable) => {
            format!("{replace} (after you have solved no_current_copy)")
        }
        Some(Need::Uncompared | Need::Ahead | Need::LastCurrent) => format!(
            "'pulsar disk remove {disk} --accept-loss', which discards the writes that \
             only {disk} has, and then 'pulsar disk add PATH{front}'"
        ),
    }
}

/// `replace-ssd` refuses while the cluster needs a copy on any of the SSD's disks.
fn way_to_replace_ssd(config: &Config, disks: &[DiskId]) -> String {
    let replace = format!("'pulsar disk replace-ssd {} PATH' there", disks[0]);
    let needed = disks.iter().filter_map(|disk| config.most_needed(*disk));
    let Some(copy) = needed.max_by_key(|copy| copy.need) else {
        return replace;
    };
    if matches!(copy.need, Need::Fallback | Need::Irreplaceable) {
        return format!("{replace} (after you have solved no_current_copy)");
    }

    let disk = copy.disk;
    format!(
        "'pulsar disk remove {disk} --accept-loss', which discards the writes that only \
         {disk} has; then run 'pulsar disk add PATH --overwrite --front SSD' there with the device \
         of {disk}, and see 'pulsar status' again"
    )
}

fn of_full_places(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    for (node, place, why) in &facts.no_space {
        let (level, effect, then) = if is_left_out(config, place) {
            (
                Severity::Warning,
                "the cluster continues without it",
                "the disk then catches up by itself",
            )
        } else {
            (
                Severity::Bad,
                "writes to it wait",
                "the writes then continue by themselves",
            )
        };

        let what = format!(
            "{place} on node {} has no free space, so {effect}: {why}",
            node_name(config, *node)
        );
        let action = format!("free some space on the file system that holds it; {then}");
        let problem = Problem::new(ProblemCode::NoSpace, what, action).with_severity(level);
        out.push(match disk_at(config, place) {
            Some(disk) => problem.of_disk(config, disk),
            None => problem.of_nodes(config, [*node]).of_item(place),
        });
    }
}

fn is_full(facts: &Facts, disk: DiskId) -> bool {
    facts
        .no_space
        .iter()
        .any(|(_, place, _)| *place == format!("disk {disk}"))
}

/// The disk that a node reports under this name when it is full.
fn disk_at(config: &Config, place: &str) -> Option<DiskId> {
    let mut disks = config.disks.keys().copied();
    disks.find(|id| place == format!("disk {id}"))
}

/// Whether a full place is a disk that no write waits for.
pub(super) fn is_left_out(config: &Config, place: &str) -> bool {
    disk_at(config, place).is_some_and(|id| {
        config.disks[&id].is_out() && config.only_on(|other| other == id).is_empty()
    })
}

fn of_copies(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    let mut rests: Vec<Option<u64>> = Vec::new();
    let mut are_stand_ins = true;
    for (id, mirror) in config
        .mirrors
        .iter()
        .filter(|(id, mirror)| !config.is_complete(mirror) || config.stand_ins.has_any_for(**id))
    {
        // A resync without a source does not end by itself.
        if !mirror.members.iter().any(|copy| config.is_current(copy)) {
            continue;
        }
        for copy in mirror
            .members
            .iter()
            .filter(|m| matches!(m.state, MemberState::Syncing { .. }))
        {
            are_stand_ins &= config.stand_ins.contains(*id, copy.disk);
            let report = facts
                .resync
                .iter()
                .find(|r| (r.mirror, r.disk) == (id.0, copy.disk.0));
            rests.push(
                report.map(|r| (u64::from(mirror.blocks) * BLOCK).saturating_sub(r.scanned_bytes)),
            );
        }
    }

    let syncing = rests.len();
    if syncing > 0 {
        // Without the report of one node, the sum would be too low.
        let left = rests.into_iter().sum::<Option<u64>>();
        let text = left.map_or_else(String::new, |left| {
            format!(", {} left to compare", crate::size::human(left))
        });
        let what = format!("copies being brought up to date: {syncing}{text}");
        let action = "nothing; the cluster finishes this by itself";
        let mut problem = Problem::new(ProblemCode::Resync, what, action);
        // The absent disk or node has its own alert.
        problem.is_detail = are_stand_ins;
        out.push(problem);
    }

    for (fs, nodes) in lacking(config) {
        let names = list(nodes.iter().map(|node| node_name(config, *node)));
        let disks = if nodes.is_empty() {
            String::new()
        } else {
            format!(", or disks to {names} ('pulsar disk add')")
        };
        let what = format!("file system {fs} lacks copies, and no other node has room for them");
        let action = format!(
            "add a node ('pulsar token', 'pulsar join'){disks}; the cluster then makes the copies \
             by itself"
        );
        out.push(Problem::new(ProblemCode::CopiesLacking, what, action).of_fs(&fs));
    }
}

/// The action for mirrors whose current copies are all on nodes that are down.
fn bring_back(config: &Config, nodes: &[NodeId]) -> String {
    let names = list(nodes.iter().map(|node| node_name(config, *node)));
    let action = format!("bring back {names}: the newest data is there");
    let &[node] = nodes else {
        return action;
    };

    let lost = Drainee::Node(node);
    let mut after = config.clone();
    let removal = planner::accepted_loss(config, lost);
    let command = format!("'pulsar node remove {names} --accept-loss'");
    let way_out = match removal.map(|removal| after.apply(&removal)) {
        Err(_) | Ok(Applied::Refused(_)) => NO_OLDER_COPY.into(),
        _ if !config.sole_copies_on(lost).is_empty() => {
            format!("{command} continues without that data")
        }
        _ => with_older_data(config, &command, absent_fallbacks(config, &after, node)),
    };
    format!("{action}; if it is lost for good, {way_out}")
}

/// The disks that nobody can read now, although their older copies would take the place of a node's
/// current ones. `after` is the configuration without that node.
fn absent_fallbacks(config: &Config, after: &Config, node: NodeId) -> BTreeSet<DiskId> {
    let in_sync = |mirror: &MirrorInfo| {
        let copies = mirror.members.iter();
        let current = copies.filter(|copy| copy.state == MemberState::InSync);
        Vec::from_iter(current.map(|copy| copy.disk))
    };

    let mut absent = BTreeSet::new();
    for (id, mirror) in &config.mirrors {
        let is_there = |disk: &DiskId| config.node_of(*disk) == Some(node);
        if in_sync(mirror).iter().all(is_there)
            && let Some(left) = after.mirrors.get(id)
            && good_nodes(after, left).is_empty()
        {
            absent.extend(in_sync(left));
        }
    }
    absent
}

/// Says what a command that accepts a loss achieves. The `absent` disks have the older copies that
/// it needs, and are out of reach.
fn with_older_data(config: &Config, command: &str, absent: BTreeSet<DiskId>) -> String {
    let place = |disk: DiskId| match config.node_of(disk) {
        Some(node) if !config.nodes[&node].up => node_name(config, node),
        _ => format!("disk {disk}"),
    };
    let places = list(BTreeSet::from_iter(absent.into_iter().map(place)));
    if places.is_empty() {
        return format!("{command} continues with older data");
    }
    format!(
        "the older data is out of reach too: bring back {places} first, and only then run {command}"
    )
}

/// The way out if a running node has lost the disk with a mirror's last current copy.
fn without_last_copy(config: &Config, mirror: MirrorId) -> String {
    let copies = &config.mirrors[&mirror].members;
    let last = copies.iter().find(|copy| {
        config.need_for(mirror, copy, Drainee::Disk(copy.disk)) == Some(Need::LastCurrent)
    });
    let is_out = |disk| config.disks.get(&disk).is_some_and(|info| info.is_out());
    let failed = copies.iter().filter(|copy| is_out(copy.disk)).count();

    match last {
        None if failed > 1 => format!("repair another failed disk, or else {NO_OLDER_COPY}"),
        None => NO_OLDER_COPY.into(),
        Some(copy) => {
            let others = copies.iter().map(|other| other.disk);
            let mut absent = BTreeSet::from_iter(others.filter(|disk| *disk != copy.disk));
            if absent.iter().any(|disk| config.serves(*disk)) {
                absent.clear();
            }
            let command = format!("'pulsar disk remove {} --accept-loss'", copy.disk);
            with_older_data(config, &command, absent)
        }
    }
}

/// The advice for mirrors without a current copy, with the nodes and disks that it names.
#[derive(Clone, PartialEq, Eq)]
struct Rescue {
    action: String,
    nodes: VecSet<NodeId>,
    disks: Vec<DiskId>,
}

/// The advice if a running node has lost these disks, which have a mirror's current copies.
fn rescue_on(
    config: &Config,
    facts: &Facts,
    id: MirrorId,
    node: NodeId,
    disks: Vec<DiskId>,
) -> Rescue {
    let name = node_name(config, node);
    if disks.iter().any(|disk| is_full(facts, *disk)) {
        let intact = "the newest data is on its full disk, and is intact";
        return Rescue {
            action: format!("free some space on {name}: {intact}"),
            nodes: [node].into(),
            disks: Vec::new(),
        };
    }

    let mirror = &config.mirrors[&id];
    let repair = format!("repair {} on {name}", list(&disks));
    let action = if wanted_copies(config, mirror) == 1 {
        let mut action = format!(
            "{repair}: the only copy is there; if the disk is lost, run 'pulsar fs delete {}'",
            config.filesystems.get(&mirror.fs).map_or("", |fs| &fs.name)
        );
        if let [disk] = disks[..]
            && can_give_up(config, Drainee::Disk(disk), id)
        {
            action += &format!(", or keep the rest with 'pulsar disk remove {disk} --accept-loss'");
        }
        action
    } else {
        let way_out = without_last_copy(config, id);
        format!("{repair}: the newest data is there; if the disk is lost, {way_out}")
    };
    Rescue {
        action,
        nodes: [node].into(),
        disks,
    }
}

/// Mirrors that need the same rescue share a problem.
fn of_lost_mirrors(config: &Config, facts: &Facts, lost: &[MirrorId], out: &mut Vec<Problem>) {
    let mut by_rescue = Vec::<(Rescue, Vec<MirrorId>)>::new();
    let mut for_absent = BTreeMap::<Vec<NodeId>, Rescue>::new();
    for id in lost {
        let Some(mirror) = config.mirrors.get(id) else {
            continue;
        };

        let disks: Vec<DiskId> = mirror
            .members
            .iter()
            .filter(|m| m.state == MemberState::InSync)
            .map(|m| m.disk)
            .collect();
        let nodes = Vec::from_iter(disks.iter().filter_map(|disk| config.node_of(*disk)));
        let is_up = |node: &NodeId| config.nodes.get(node).is_some_and(|n| n.up);
        let running = nodes.iter().copied().find(is_up);
        let rescue = match running {
            Some(node) => rescue_on(config, facts, *id, node, disks),
            None => for_absent
                .entry(nodes)
                .or_insert_with_key(|absent| Rescue {
                    action: bring_back(config, absent),
                    nodes: absent.iter().copied().collect(),
                    disks: Vec::new(),
                })
                .clone(),
        };
        match by_rescue.iter_mut().find(|(known, _)| *known == rescue) {
            Some((_, mirrors)) => mirrors.push(*id),
            None => by_rescue.push((rescue, vec![*id])),
        }
    }

    for (rescue, mirrors) in by_rescue {
        let intact = super::healing::intact_parts(config, &mirrors);
        let what = format!("no current copy of some data can be reached{intact}");
        let problem = Problem::new(ProblemCode::NoCurrentCopy, what, rescue.action);
        out.push(
            problem
                .of_nodes(config, rescue.nodes)
                .naming_disks(rescue.disks),
        );
    }
}

fn of_filesystems(config: &Config, out: &mut Vec<Problem>) {
    for fs in config.filesystems.values().filter(|f| !f.formatted) {
        let what = format!("the mkfs of file system {} did not finish", fs.name);
        let action = format!("run 'pulsar mkfs {}' again", fs.name);
        out.push(Problem::new(ProblemCode::NotFormatted, what, action).of_fs(&fs.name));
    }
}

fn of_domains(config: &Config, out: &mut Vec<Problem>) {
    for key in BTreeSet::from_iter(config.placement.spreads.values()) {
        let nodes = config
            .disks
            .values()
            .map(|disk| disk.node)
            .filter(|node| config.label_of(*node, key).is_none());
        for name in BTreeSet::from_iter(nodes)
            .into_iter()
            .map(|node| node_name(config, node))
        {
            let what = format!(
                "node {name} has no label '{key}', so file systems with spread={key} avoid its \
                 disks"
            );
            let action = format!("run 'pulsar node label {name} {key}=VALUE'");
            let problem = Problem::new(ProblemCode::LabelMissing, what, action);
            out.push(problem.of_node(&name).of_item(key));
        }
    }
    for (fs, key) in &config.placement.spreads {
        let Some(info) = config.filesystems.get(fs) else {
            continue;
        };
        if config.mirrors.values().any(|mirror| {
            mirror.fs == *fs && config.is_complete(mirror) && !config.is_spread(mirror)
        }) {
            let what = format!("file system {} has copies that share a {key}", info.name);
            let action = format!(
                "nothing if another {key} has room: the cluster moves them; otherwise add disks \
                 there, or label more nodes"
            );
            out.push(Problem::new(ProblemCode::CopiesNotSpread, what, action).of_fs(&info.name));
        }
    }
}

fn of_voters(config: &Config, out: &mut Vec<Problem>) {
    let voters = config.nodes.values().filter(|n| n.voter).count();
    if config.nodes.len() == 2 {
        let what = "with two nodes, only one votes, and the cluster stops when that one fails";
        let action = "add a third node; it needs no disk";
        out.push(Problem::new(ProblemCode::NoTieBreaker, what, action));
    } else if config.nodes.len() >= 3 && voters < 3 {
        let what = format!(
            "only {voters} of {} nodes vote on the configuration",
            config.nodes.len()
        );
        let action = "wait: nodes become voters soon after they come up";
        out.push(Problem::new(ProblemCode::FewVoters, what, action));
    }
}

/// The file systems that lack copies because there is no space for them, each with the nodes on
/// which space would help.
fn lacking(config: &Config) -> BTreeMap<String, VecSet<NodeId>> {
    let mut lacking = BTreeMap::<String, VecSet<NodeId>>::new();
    let Some(end) = config.lacking().next().map(|_| planner::mended(config)) else {
        return lacking;
    };

    for mirror in end.lacking().map(|id| &end.mirrors[&id]) {
        let has_copy = |node| {
            mirror
                .members
                .iter()
                .any(|copy| end.stays(copy.disk) && end.node_of(copy.disk) == Some(node))
        };
        let takes_copies =
            |node: &NodeId| !end.nodes[node].leaving && !end.has_drain(Drainee::Node(*node));
        let nodes = end
            .up()
            .into_iter()
            .filter(|node| !has_copy(*node))
            .filter(takes_copies);
        lacking
            .entry(end.filesystems[&mirror.fs].name.clone())
            .or_default()
            .extend(nodes);
    }

    lacking
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::three;
    use cluster::Command;
    use cluster::Epoch;

    #[test]
    fn a_last_copys_successor_keeps_the_ssd() {
        let mut config = three();
        for disk in [DiskId(2), DiskId(1)] {
            config.apply(&Command::DiskMissing { disk });
        }
        config.apply(&Command::DiskFound { disk: DiskId(2) });
        let mut facts = Facts::default();
        facts.disks.entry(1).or_default().front = Some("/dev/nvme0n1".into());

        let advice = way_to_replace(&config, &facts, DiskId(1));
        assert!(advice.ends_with("PATH --front /dev/nvme0n1'"), "{advice}");
    }

    #[test]
    fn advice_for_an_ssd_respects_last_copies() {
        let mut config = three();
        config.apply(&Command::DiskMissing { disk: DiskId(2) });
        let advice = way_to_replace_ssd(&config, &[DiskId(2)]);
        assert!(advice.ends_with("replace-ssd d2 PATH' there"), "{advice}");

        config.apply(&Command::DiskMissing { disk: DiskId(1) });
        let advice = way_to_replace_ssd(&config, &[DiskId(2)]);
        assert!(advice.contains("no_current_copy"), "{advice}");

        config.apply(&Command::DiskFound { disk: DiskId(2) });
        let advice = way_to_replace_ssd(&config, &[DiskId(1)]);
        assert!(advice.contains("remove d1 --accept-loss"), "{advice}");
    }

    #[test]
    fn older_data_must_be_within_reach() {
        let mut config = three();
        for node in [1, 2] {
            config.nodes.get_mut(&NodeId(node)).unwrap().up = false;
        }
        let mirror = config.mirrors.get_mut(&MirrorId(1)).unwrap();
        mirror.members[0].state = MemberState::Stale { since: Epoch(6) };

        let action = bring_back(&config, &[NodeId(2)]);
        assert!(action.contains("bring back n1 first"), "{action}");
    }

    #[test]
    fn a_lost_node_has_a_way_out() {
        for since in [1, 0] {
            let mut config = three();
            config.nodes.get_mut(&NodeId(2)).unwrap().up = false;
            config.apply(&Command::DiskBehind {
                disk: DiskId(1),
                epoch: Epoch(since),
            });
            let action = bring_back(&config, &[NodeId(2)]);
            assert!(action.contains("node remove n2 --accept-loss"), "{action}");
        }
    }
}
