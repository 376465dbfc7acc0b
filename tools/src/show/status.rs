//! Renders the report of `pulsar status` as text. A terminal gets narrower columns, and none of
//! the epochs, layers and healthy mirrors that scripts may search.

use super::terminal::Stream;
use cluster::Layer;
use cluster::config::Schedule;
use mirror::DiskErrors;
use reports::replicas::describe_role;
use reports::size::{duration, human};
use reports::status::{
    Answer, CopyState, DiskState, DiskStatus, FsStatus, MemberStanding, MirrorStatus, NodeStatus,
    Problem, ReplicaLag, Resync, ServiceState, ServiceStatus, Severity, SnapshotSummary, Status,
    layer_name,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::{Duration, UNIX_EPOCH};

const ALL_IS_WELL: &str = "all is well";

/// The form of the lines about nodes, services, disks and file systems.
#[derive(Clone, Copy)]
struct Layout {
    is_terminal: bool,
    name_width: usize,
    address_width: usize,
    node_width: usize,
    fs_width: usize,
    /// Whether one line gives the version of all nodes.
    has_one_version: bool,
}

impl Layout {
    const PIPE: Layout = Layout {
        is_terminal: false,
        name_width: 12,
        address_width: 22,
        node_width: 22,
        fs_width: 12,
        has_one_version: false,
    };

    fn of(status: &Status) -> Layout {
        if Stream::Output.screen().is_none() {
            return Layout::PIPE;
        }

        let nodes = status.nodes.iter();
        let node_width = column_width(nodes.clone().map(|node| &node.name));
        let service_width = column_width(status.services.iter().map(|service| &service.name));
        let disk_width = column_width(status.disks.iter().map(|disk| format!("d{}", disk.id)));
        let versions = BTreeSet::from_iter(nodes.clone().filter(|node| node.up).map(build_text));
        Layout {
            is_terminal: true,
            name_width: node_width.max(service_width).max(disk_width),
            address_width: column_width(nodes.map(|node| &node.addr)),
            node_width,
            fs_width: column_width(status.filesystems.iter().map(|fs| &fs.name)),
            has_one_version: versions.len() == 1,
        }
    }

    /// The start of the line about a service or a disk.
    fn on_node(self, name: &str, node: &str) -> String {
        let Layout {
            name_width,
            node_width,
            ..
        } = self;
        format!("  {name:name_width$} {node:node_width$}")
    }
}

/// Includes one space, because a long line continues below a gap of two.
fn column_width(cells: impl Iterator<Item = impl AsRef<str>>) -> usize {
    cells.map(|cell| cell.as_ref().len()).max().unwrap_or(0) + 1
}

pub(crate) fn colour(level: Severity, text: &str) -> String {
    let code = match level {
        Severity::Ok => "32",
        Severity::Warning => "33",
        Severity::Bad | Severity::Unknown => "31",
    };
    if std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
        format!("\x1b[{code}m{text}\x1b[0m")
    } else {
        text.to_string()
    }
}

fn answer_line(question: &str, answer: &Answer) -> String {
    format!("{question:<23}  {}", colour(answer.level, &answer.text))
}

pub(crate) fn answers(safe: &Answer, lose: &Answer, writes: &Answer) -> Vec<String> {
    let all = [
        ("is the data safe?", safe),
        ("can a node be lost now?", lose),
        ("are writes accepted?", writes),
    ];
    all.map(|(question, answer)| answer_line(question, answer))
        .into()
}

/// A node's labels, as `pulsar node label` takes them. `None` if it has none.
pub(crate) fn labels_text(node: &NodeStatus) -> Option<String> {
    let pairs: Vec<String> = node
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    (!pairs.is_empty()).then(|| pairs.join(" "))
}

pub(crate) fn role_of(node: &NodeStatus) -> Option<&'static str> {
    if node.leader {
        Some("leader")
    } else {
        node.voter.then_some("voter")
    }
}

pub(crate) fn problem_lines(problems: &[Problem]) -> Vec<String> {
    let lines = |p: &Problem| {
        [
            format!("\n{}  [{}]", colour(p.level, &p.what), p.code_name()),
            format!("  to do: {}", p.action),
        ]
    };
    problems.iter().flat_map(lines).collect()
}

/// The last line on a terminal.
pub(crate) fn verdict(level: Severity, problems: &[Problem]) -> String {
    let mut codes = Vec::new();
    for problem in problems {
        if !codes.contains(&problem.code_name()) {
            codes.push(problem.code_name());
        }
    }

    let codes = codes.join(", ");
    let text = match problems.len() {
        _ if level == Severity::Ok => ALL_IS_WELL.into(),
        0 => "warning: see the answers above".into(),
        1 => format!("1 problem, see above: {codes}"),
        count => format!("{count} problems, see above: {codes}"),
    };
    colour(level, &text)
}

pub(crate) fn render(status: &Status, problems_only: bool) -> String {
    if problems_only && status.worst() == Severity::Ok {
        return ALL_IS_WELL.into();
    }

    let mut lines = answers(
        &status.data_safe,
        &status.can_lose_node,
        &status.writes_accepted,
    );
    for (key, answer) in &status.can_lose_domain {
        lines.push(answer_line(&format!("can a {key} be lost now?"), answer));
    }
    lines.extend(problem_lines(&status.problems));
    if problems_only {
        return lines.join("\n");
    }

    for note in &status.notes {
        let Problem { what, action, .. } = note;
        lines.push(format!("\nnote: {what}  [{}]", note.code_name()));
        lines.push(format!("  {action}"));
    }

    let layout = Layout::of(status);
    if layout.is_terminal {
        lines.push(short_cluster_line(status, layout));
    } else {
        lines.push(cluster_line(status));
    }
    lines.push("\nnodes".into());
    lines.extend(status.nodes.iter().map(|node| node_line(node, layout)));

    let services = status
        .services
        .iter()
        .map(|service| service_line(service, layout));
    lines.extend(section("services", services));
    let disks = status
        .disks
        .iter()
        .flat_map(|disk| disk_lines(disk, layout));
    lines.extend(section("disks", disks));
    let filesystems = status
        .filesystems
        .iter()
        .flat_map(|fs| filesystem_lines(fs, &status.mirrors, layout));
    lines.extend(section("file systems", filesystems));
    lines.extend(volume_lines(status));
    let resyncs = resync_lines(&status.resync, layout);
    lines.extend(section("resync", resyncs.into_iter()));

    lines.extend(space_lines(status));
    if let Some(page) = &status.page {
        lines.push(format!("status page: {page}"));
    }
    lines.extend(mount_lines(status));
    lines.join("\n")
}

/// Puts a title above some lines. A section without lines has no title either.
fn section(title: &str, body: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines = Vec::from_iter(body);
    if !lines.is_empty() {
        lines.insert(0, format!("\n{title}"));
    }
    lines
}

fn short_cluster_line(status: &Status, layout: Layout) -> String {
    let Status { cluster, node, .. } = status;
    let uptime = duration(status.uptime_s);
    let build = match status.nodes.iter().find(|node| node.up) {
        Some(node) if layout.has_one_version => build_text(node),
        _ => String::new(),
    };
    let state = if status.recovered == Layer::Fs {
        ""
    } else {
        ", recovering"
    };
    format!("\ncluster {cluster}{state}{build}\nreported by {node}, up for {uptime}")
}

fn cluster_line(status: &Status) -> String {
    let leader = match &status.leader {
        Some(leader) => format!("led by {leader}"),
        None => "leader unknown".into(),
    };
    let recovered = if status.recovered == Layer::Fs {
        "all layers recovered".into()
    } else {
        format!("last recovered layer: {}", layer_name(status.recovered))
    };
    let Status {
        cluster,
        epoch,
        node,
        ..
    } = status;
    let uptime = duration(status.uptime_s);

    format!(
        "\ncluster {cluster}, epoch {epoch}, {leader}, {recovered}; reported by {node}, up for \
         {uptime}"
    )
}

/// Says whether a node or a disk is leaving or draining.
fn plans_text(is_leaving: bool, drain: Option<&str>) -> String {
    match drain {
        _ if is_leaving => colour(Severity::Warning, ", leaves once its copies have moved"),
        Some(drain) => colour(Severity::Warning, &format!(", {drain}")),
        None => String::new(),
    }
}

fn down_text(node: &NodeStatus) -> String {
    // The bound keeps a peer's wild clock within the years that a date can show.
    let Some(Ok(since_s)) = node.down_since_s.map(u32::try_from) else {
        return "down".into();
    };
    let since = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(since_s.into()));
    let doubt = if node.down_earlier { " or earlier" } else { "" };
    format!("down since {since}{doubt}")
}

fn build_text(node: &NodeStatus) -> String {
    match (&node.build.version, &node.build.commit) {
        (Some(version), Some(commit)) => format!(", version {version} (commit {commit})"),
        _ => String::new(),
    }
}

fn node_line(node: &NodeStatus, layout: Layout) -> String {
    let state = if node.up {
        colour(Severity::Ok, "up")
    } else {
        colour(Severity::Bad, &down_text(node))
    };
    let role = role_of(node).map_or_else(String::new, |role| format!(", {role}"));
    let plans = plans_text(node.leaving, node.drain.as_deref());
    let standby = if node.standby { ", on standby" } else { "" };
    let labels = labels_text(node).map_or_else(String::new, |labels| format!(", {labels}"));
    let build = if layout.has_one_version {
        String::new()
    } else {
        build_text(node)
    };

    let Layout {
        name_width,
        address_width,
        ..
    } = layout;
    format!(
        "  {:name_width$} {:address_width$} {state}{role}{plans}{standby}{labels}{build}",
        node.name, node.addr
    )
}

fn service_line(service: &ServiceStatus, layout: Layout) -> String {
    let are_all_current = service
        .members
        .iter()
        .all(|member| member.state == MemberStanding::Current);
    let level = match service.state {
        _ if service.awaits_promotion => Severity::Ok,
        ServiceState::Running if !service.reason.is_empty() || !are_all_current => {
            Severity::Warning
        }
        ServiceState::Running | ServiceState::Done => Severity::Ok,
        ServiceState::Starting | ServiceState::Stopped => Severity::Warning,
        ServiceState::Waiting | ServiceState::Failing | ServiceState::Stuck => Severity::Bad,
    };

    let mut facts = vec![colour(level, &service.state.to_string())];
    if service.awaits_promotion {
        facts.push("until the promotion".into());
    }
    facts.extend_from_slice(&service.addresses);
    if let Some(address) = &service.listen {
        facts.push(format!("a {} at {address}", service.kind));
    }

    let node = service.node.as_deref().unwrap_or("-");
    format!(
        "{} {}",
        layout.on_node(&service.name, node),
        facts.join(", ")
    )
}

fn disk_lines(disk: &DiskStatus, layout: Layout) -> Vec<String> {
    let level = if disk.state == DiskState::Ok {
        Severity::Ok
    } else {
        Severity::Bad
    };
    let state = colour(level, &disk.state.to_string());
    let plans = plans_text(disk.leaving, disk.drain.as_deref());
    let used = human(disk.used_bytes);
    let size = human(disk.size_bytes);
    let mut lines = vec![format!(
        "{} {state}, {used} of {size} allocated to file systems{plans}",
        layout.on_node(&format!("d{}", disk.id), &disk.node)
    )];

    if disk.facts.buffered {
        lines.push("    buffered: its storage refuses direct I/O".into());
    }
    if let Some(errors) = disk.facts.errors
        && errors != DiskErrors::default()
    {
        let errors = colour(Severity::Warning, &errors_text(errors));
        lines.push(format!("    errors: {errors}"));
    }
    lines
}

fn filesystem_lines(fs: &FsStatus, mirrors: &[MirrorStatus], layout: Layout) -> Vec<String> {
    let used = fs
        .used_bytes
        .map_or_else(String::new, |used| format!("{} used of ", human(used)));
    let size = human(fs.size_bytes);
    let state = if fs.formatted { "" } else { ", not formatted" };
    let copies = if fs.copies == 1 { "copy" } else { "copies" };
    let spread = fs
        .spread
        .as_ref()
        .map_or_else(String::new, |key| format!(", spread={key}"));
    let width = layout.fs_width;
    let mut lines = vec![format!(
        "  {:width$} {} {copies}, {used}{size}{spread}{state}",
        fs.name, fs.copies
    )];
    lines.extend(super::classes::choice_line(fs));
    if let Some(line) = snapshots_line(&fs.snapshots) {
        lines.push(line);
    }

    let (well, unwell): (Vec<_>, Vec<_>) = mirrors
        .iter()
        .filter(|mirror| mirror.fs == fs.name)
        .partition(|mirror| has_all_copies(mirror, fs));
    if layout.is_terminal {
        lines.extend(troubled_copies(&unwell));
        return lines;
    }

    let others = if unwell.is_empty() {
        ""
    } else {
        "; the others:"
    };
    lines.push(format!(
        "    {} of {} mirrors have all copies in sync{others}",
        well.len(),
        well.len() + unwell.len()
    ));

    // Most mirrors are healthy, and listing them would only add noise. `--json` has them.
    for mirror in unwell {
        let size = human(mirror.size_bytes);
        let copies = Vec::from_iter(mirror.copies.iter().map(copy_text)).join("; ");
        lines.push(format!("    m{:<9} {size:<9} {copies}", mirror.id));
    }
    lines
}

/// Sums up the copies that are not in order, by their disk and their state.
fn troubled_copies(unwell: &[&MirrorStatus]) -> Vec<String> {
    let mut sizes = BTreeMap::<String, u64>::new();
    for mirror in unwell {
        let copies = mirror.copies.iter();
        let troubled = copies.filter(|copy| copy.state != CopyState::InSync || !copy.reachable);
        let mut troubles = Vec::from_iter(troubled.map(|copy| format!("on {}", copy_text(copy))));
        if troubles.is_empty() {
            troubles.push(colour(Severity::Warning, "with too few copies"));
        }
        for trouble in troubles {
            *sizes.entry(trouble).or_default() += mirror.size_bytes;
        }
    }

    let line = |(trouble, bytes)| format!("    {} {trouble}", human(bytes));
    sizes.into_iter().map(line).collect()
}

/// Whether a mirror has copies on enough nodes, and all of them are in sync and within reach.
fn has_all_copies(mirror: &MirrorStatus, fs: &FsStatus) -> bool {
    let nodes = BTreeSet::from_iter(mirror.copies.iter().map(|copy| &copy.node));
    nodes.len() >= usize::from(fs.copies)
        && mirror
            .copies
            .iter()
            .all(|copy| copy.state == CopyState::InSync && copy.reachable)
}

fn space_lines(status: &Status) -> Vec<String> {
    let raw = human(status.raw_bytes);
    let free = human(status.raw_free_bytes);
    let dirty = human(status.dirty_bytes);
    let cached = human(status.cached_bytes);
    let mut here = format!("this node: {dirty} not yet on disk, {cached} cached");
    if status.cache_limit_bytes > 0 {
        let limit = human(status.cache_limit_bytes);
        here = format!("{here} (a cache may take {limit})");
    }
    let mut lines = vec![format!(
        "\nspace: {raw} raw, {free} of it not allocated to a file system; {here}"
    )];
    lines.extend(super::classes::space_lines(status));

    // This is advice about space, so it stays away from the answers that decide the exit code.
    if let Some(answer) = &status.can_heal_node {
        lines.push(answer_line("could it heal a lost node?", answer));
    }
    lines
}

fn mount_lines(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    for mount in &status.mounts {
        lines.push(format!("mounted here: {} on {}", mount.fs, mount.dir));
        if mount.is_dirsync {
            lines.push("  with dirsync: changes of names and attributes wait for the disks".into());
        }
        // Window rc.4: it still serves such mounts, and they prevent its upgrade.
        if mount.is_outdated {
            let advice = "unmount all its mounts, and mount it again to get all features";
            lines.push(format!("  an older version has made this mount: {advice}"));
        }
        for dir in &mount.hides_files_in {
            lines.push(format!(
                "  note: the mount on {dir:?} hides files on this machine's own disk; a program \
                 may have written them before the mount. Unmount it to see them"
            ));
        }
        for bind in &mount.dead_binds {
            lines.push(format!(
                "  it returns errors on {bind}: restart that, or bind it again"
            ));
        }
    }

    if !status.mounts.is_empty() {
        for lack in &fuse::kernel_lacks() {
            lines.push(format!("  on this kernel, {lack}"));
        }
    }
    lines
}

/// A cluster can have thousands of volumes, so these lines only sum them up.
fn volume_lines(status: &Status) -> Vec<String> {
    let Status {
        volumes, drivers, ..
    } = status;
    if volumes.is_empty() && drivers.is_empty() {
        return Vec::new();
    }

    let mut lines = vec!["\nvolumes".to_owned()];
    if !volumes.is_empty() {
        let used = volumes.iter().filter_map(|volume| volume.used_bytes).sum();
        let busy = volumes.iter().filter(|volume| !volume.nodes.is_empty());
        lines.push(format!(
            "  {} in all, {} in use, {} used; see 'pulsar volume list'",
            volumes.len(),
            busy.count(),
            human(used)
        ));
    }

    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for driver in drivers
        .iter()
        .filter(|driver| driver.is_up && driver.report.absence.is_none())
    {
        for (name, _) in driver
            .report
            .parts
            .iter()
            .filter(|(_, part)| part.trouble.is_none() && !part.is_idle)
        {
            nodes.entry(name).or_default().push(&*driver.node);
        }
    }

    lines.extend(
        nodes
            .iter()
            .map(|(name, nodes)| format!("  the driver for {name} runs on {}", nodes.join(", "))),
    );
    lines
}

/// The snapshots of a file system, its schedule, its role and its copies at other sites. `None` if
/// it has none of these.
fn snapshots_line(summary: &SnapshotSummary) -> Option<String> {
    let SnapshotSummary {
        count,
        age_s,
        replicas,
        schedule,
        paused_schedule,
        role,
        received_s,
        scopes,
        scoped_schedules: _,
    } = summary;
    let plural = |count| if count == 1 { "" } else { "s" };
    let scoped_count: u64 = scopes.iter().map(|scope| scope.count).sum();
    let whole = count.saturating_sub(scoped_count);
    let snapshots = age_s.map(|age| {
        let age = duration(age);
        format!("{whole} snapshot{}, the newest {age} old", plural(whole))
    });
    let scoped = (scoped_count > 0).then(|| {
        let plural = plural(scoped_count);
        format!("{scoped_count} snapshot{plural} of single directories")
    });
    let schedule = schedule.map(
        |Schedule {
             hourly,
             daily,
             weekly,
             monthly,
             ..
         }| {
            let periods = [
                (hourly, "hourly"),
                (daily, "daily"),
                (weekly, "weekly"),
                (monthly, "monthly"),
            ];
            let kept = periods
                .iter()
                .filter(|(kept, _)| *kept > 0)
                .map(|(kept, period)| format!("{kept} {period}"));
            format!("keeps {}", Vec::from_iter(kept).join(", "))
        },
    );

    let schedule = schedule.or_else(|| paused_schedule.map(|_| "its schedule is paused".into()));
    let copies = replicas.iter().map(
        |ReplicaLag {
             target,
             lag_s,
             health,
         }| {
            let state = colour(
                if health.state.is_well() {
                    Severity::Ok
                } else {
                    Severity::Warning
                },
                health.state.name(),
            );

            let lacks = health
                .lacking()
                .map(|lacks| format!(" ({lacks})"))
                .unwrap_or_default();
            format!(
                "copy at {target} {state}{lacks}, {} behind",
                duration(*lag_s)
            )
        },
    );

    let parts = [
        snapshots,
        schedule,
        scoped,
        role.map(|role| describe_role(role, *received_s)),
    ]
    .into_iter()
    .flatten()
    .chain(copies);
    parts
        .reduce(|all, part| format!("{all}; {part}"))
        .map(|line| format!("    {line}"))
}

fn copy_text(copy: &reports::status::CopyStatus) -> String {
    let (level, state) = match (copy.state, copy.reachable) {
        (CopyState::InSync, true) => (Severity::Ok, "in sync"),
        (CopyState::InSync, false) => (Severity::Bad, "in sync, unreachable"),
        (CopyState::Syncing, true) => (Severity::Warning, "syncing"),
        (CopyState::Stale, true) => (Severity::Warning, "out of date"),
        (_, false) => (Severity::Warning, "out of date, unreachable"),
    };
    let role = if copy.stand_in { " (stand-in)" } else { "" };
    format!(
        "{} d{} {}{role}",
        copy.node,
        copy.disk,
        colour(level, state)
    )
}

pub(crate) fn errors_text(errors: DiskErrors) -> String {
    match errors {
        DiskErrors {
            read: 0,
            write: 0,
            damaged: 0,
        } => "none".into(),
        DiskErrors {
            read,
            write,
            damaged,
        } => format!("{read} read, {write} write, {damaged} damaged"),
    }
}

fn resync_lines(copies: &[Resync], layout: Layout) -> Vec<String> {
    if !layout.is_terminal {
        let lines = copies.iter().map(resync_line);
        return lines.chain(resync_total(copies)).collect();
    }

    let disks = resyncs_by_disk(copies);
    let line = |sum: &Resync| format!("  d{}  {}", sum.disk, resync_text(sum));
    disks.iter().map(line).chain(resync_total(&disks)).collect()
}

/// Sums up the copies of each disk, which can be hundreds. A disk ends with its last copy.
fn resyncs_by_disk(copies: &[Resync]) -> Vec<Resync> {
    let mut disks = BTreeMap::<u32, Resync>::new();
    for copy in copies {
        let sum = disks.entry(copy.disk).or_insert_with(|| Resync {
            disk: copy.disk,
            eta_s: copy.eta_s,
            ..Resync::default()
        });
        sum.left_bytes += copy.left_bytes;
        sum.done_bytes += copy.done_bytes;
        sum.rate_bytes_s += copy.rate_bytes_s;
        let both = sum.eta_s.zip(copy.eta_s);
        sum.eta_s = both.map(|(one, other)| (one.0.max(other.0), one.1.max(other.1)));
    }
    disks.into_values().collect()
}

/// The time until the last of several resyncs ends, if all have an estimate.
fn resync_total(all: &[Resync]) -> Option<String> {
    if all.len() < 2 {
        return None;
    }

    let mut last = (0, 0);
    for resync in all {
        let (low, high) = resync.eta_s?;
        last = (low.max(last.0), high.max(last.1));
    }
    let rate = human(all.iter().map(|resync| resync.rate_bytes_s).sum());
    Some(format!("  all copies: {rate}/s{}", time_left(Some(last))))
}

fn time_left(eta_s: Option<(u64, u64)>) -> String {
    match eta_s {
        Some((low, high)) if duration(low) == duration(high) => {
            format!(", about {} more", duration(high))
        }
        Some((low, high)) => format!(", {} to {} more", duration(low), duration(high)),
        None => String::new(),
    }
}

pub(crate) fn resync_line(r: &Resync) -> String {
    format!("  m{} on d{}: {}", r.mirror, r.disk, resync_text(r))
}

fn resync_text(r: &Resync) -> String {
    let rate = if r.rate_bytes_s > 0 {
        format!(", {}/s", human(r.rate_bytes_s))
    } else {
        String::new()
    };
    let eta = time_left(r.eta_s);
    format!(
        "{} left to compare, {} copied{rate}{eta}",
        human(r.left_bytes),
        human(r.done_bytes)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_code_is_printed() {
        let sent = r#"[{ "code": "new", "level": "bad", "what": "it broke", "action": "wait" }]"#;
        let problems: Vec<Problem> = serde_json::from_str(sent).unwrap();
        let text = problem_lines(&problems).join("\n");
        assert!(text.contains("it broke"), "{text}");
        assert!(text.ends_with("  [new]\n  to do: wait"), "{text}");
        assert!(verdict(Severity::Bad, &problems).contains("see above: new"));
    }

    #[test]
    fn a_terminal_gets_one_resync_per_disk() {
        let copy = |disk, eta_s| Resync {
            disk,
            left_bytes: 1 << 30,
            eta_s,
            ..Resync::default()
        };
        let copies = [copy(2, Some((9, 9))), copy(3, None), copy(2, Some((5, 30)))];
        let terminal = Layout {
            is_terminal: true,
            ..Layout::PIPE
        };

        assert_eq!(resync_lines(&copies, Layout::PIPE).len(), 3);
        assert_eq!(
            resync_lines(&copies, terminal),
            [
                "  d2  2.0 GiB left to compare, 0 B copied, 9 s to 30 s more",
                "  d3  1.0 GiB left to compare, 0 B copied"
            ]
        );
    }
}
