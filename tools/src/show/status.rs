//! Renders the report of `pulsar status` as text.

use cluster::Layer;
use cluster::config::Schedule;
use mirror::DiskErrors;
use node::report::replicas::describe_role;
use node::report::size::{duration, human};
use node::report::status::{
    Answer, CopyState, DiskState, Level, MirrorStatus, NodeStatus, Problem, ReplicaLag, Resync,
    ServiceState, SnapshotSummary, Standing, Status, layer_name,
};
use std::io::IsTerminal;

pub(crate) fn colour(level: Level, text: &str) -> String {
    let code = match level {
        Level::Ok => "32",
        Level::Warning => "33",
        Level::Bad | Level::Unknown => "31",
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
            format!("\n{}  [{}]", colour(p.level, &p.what), p.code),
            format!("  to do: {}", p.action),
        ]
    };
    problems.iter().flat_map(lines).collect()
}

pub(crate) fn render(status: &Status, problems_only: bool) -> String {
    if problems_only && status.worst() == Level::Ok {
        return "all is well".into();
    }

    let mut lines = answers(
        &status.data_safe,
        &status.can_lose_node,
        &status.writes_accepted,
    );
    lines.extend(
        status
            .can_lose_domain
            .iter()
            .map(|(key, answer)| answer_line(&format!("can a {key} be lost now?"), answer)),
    );
    lines.extend(problem_lines(&status.problems));
    if problems_only {
        return lines.join("\n");
    }

    let leader = status
        .leader
        .as_ref()
        .map_or_else(|| "leader unknown".into(), |l| format!("led by {l}"));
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

    lines.push(format!(
        "\ncluster {cluster}, epoch {epoch}, {leader}, {recovered}; reported by {node}, up for \
         {uptime}"
    ));

    let heading = |title: &str, count: usize| (count > 0).then(|| format!("\n{title}"));
    let plans = |leaving: bool, drain: Option<&str>| match drain {
        _ if leaving => colour(Level::Warning, ", leaves once its copies have moved"),
        Some(drain) => colour(Level::Warning, &format!(", {drain}")),
        None => String::new(),
    };
    lines.push("\nnodes".into());

    for n in &status.nodes {
        let state = if n.up {
            colour(Level::Ok, "up")
        } else {
            colour(Level::Bad, "down")
        };
        let role = role_of(n).map_or_else(String::new, |role| format!(", {role}"));
        let leaving =
            plans(n.leaving, n.drain.as_deref()) + if n.standby { ", on standby" } else { "" };
        let labels = labels_text(n).map_or_else(String::new, |labels| format!(", {labels}"));
        let build = n.build.version.as_ref().zip(n.build.commit.as_ref());
        let build = build.map_or_else(String::new, |(version, commit)| {
            format!(", version {version} (commit {commit})")
        });

        lines.push(format!(
            "  {:<12} {:<22} {state}{role}{leaving}{labels}{build}",
            n.name, n.addr
        ));
    }

    lines.extend(heading("services", status.services.len()));
    for s in &status.services {
        let level = match s.state {
            ServiceState::Running
                if !s.reason.is_empty()
                    || s.members
                        .iter()
                        .any(|member| member.state != Standing::Current) =>
            {
                Level::Warning
            }
            ServiceState::Running | ServiceState::Done => Level::Ok,
            ServiceState::Starting | ServiceState::Stopped => Level::Warning,
            ServiceState::Waiting | ServiceState::Failing | ServiceState::Stuck => Level::Bad,
        };

        let state = [colour(level, &s.state.to_string())]
            .into_iter()
            .chain(s.addresses.iter().cloned());
        let state = state.chain(
            s.listen
                .iter()
                .map(|address| format!("a {} at {address}", s.kind)),
        );
        lines.push(format!(
            "  {:<12} {:<22} {}",
            s.name,
            s.node.as_deref().unwrap_or("-"),
            Vec::from_iter(state).join(", ")
        ));
    }

    lines.extend(heading("disks", status.disks.len()));
    for d in &status.disks {
        let level = if d.state == DiskState::Ok {
            Level::Ok
        } else {
            Level::Bad
        };
        let state = colour(level, &d.state.to_string());
        let plans = plans(d.leaving, d.drain.as_deref());
        let used = human(d.used_bytes);
        let size = human(d.size_bytes);

        lines.push(format!(
            "  d{:<11} {:<22} {state}, {used} of {size} allocated to file systems{plans}",
            d.id, d.node
        ));
        if d.facts.buffered {
            lines.push("    buffered: its storage refuses direct I/O".into());
        }

        if let Some(errors) = d
            .facts
            .errors
            .filter(|errors| *errors != DiskErrors::default())
        {
            lines.push(format!(
                "    errors: {}",
                colour(Level::Warning, &errors_text(errors))
            ));
        }
    }

    lines.extend(heading("file systems", status.filesystems.len()));
    for f in &status.filesystems {
        let used = f
            .used_bytes
            .map_or_else(String::new, |u| format!("{} used of ", human(u)));
        let state = if f.formatted { "" } else { ", not formatted" };
        let copies = if f.copies == 1 { "copy" } else { "copies" };
        let spread = f
            .spread
            .as_ref()
            .map_or_else(String::new, |key| format!(", spread={key}"));

        lines.push(format!(
            "  {:<12} {} {copies}, {used}{}{spread}{state}",
            f.name,
            f.copies,
            human(f.size_bytes)
        ));
        lines.extend(snapshots_line(&f.snapshots));

        let mirrors: Vec<_> = status.mirrors.iter().filter(|m| m.fs == f.name).collect();
        let well = |m: &&&MirrorStatus| {
            let nodes: std::collections::BTreeSet<_> = m.copies.iter().map(|c| &c.node).collect();
            nodes.len() >= usize::from(f.copies)
                && m.copies
                    .iter()
                    .all(|c| c.state == CopyState::InSync && c.reachable)
        };
        let good = mirrors.iter().filter(well).count();
        let others = if good == mirrors.len() {
            ""
        } else {
            "; the others:"
        };

        lines.push(format!(
            "    {good} of {} mirrors have all copies in sync{others}",
            mirrors.len()
        ));

        // Most mirrors are healthy, and listing them would only add noise. `--json` has them.
        for m in mirrors.iter().filter(|m| !well(m)) {
            let copies = Vec::from_iter(m.copies.iter().map(copy_text)).join("; ");
            lines.push(format!(
                "    m{:<9} {:<9} {copies}",
                m.id,
                human(m.size_bytes)
            ));
        }
    }

    lines.extend(volume_lines(status));
    lines.extend(heading("resync", status.resync.len()));
    lines.extend(status.resync.iter().map(resync_line));
    let [raw, free, dirty, cached] = [
        status.raw_bytes,
        status.raw_free_bytes,
        status.dirty_bytes,
        status.cached_bytes,
    ]
    .map(human);
    let here = format!("this node: {dirty} not yet on disk, {cached} cached");

    lines.push(format!(
        "\nspace: {raw} raw, {free} of it not allocated to a file system; {here}"
    ));

    // This is advice about space, so it stays away from the answers that decide the exit code.
    lines.extend(
        status
            .can_heal_node
            .iter()
            .map(|answer| answer_line("could it heal a lost node?", answer)),
    );
    lines.extend(
        status
            .page
            .iter()
            .map(|page| format!("status page: {page}")),
    );

    for m in &status.mounts {
        lines.push(format!("mounted here: {} on {}", m.fs, m.dir));
        if m.is_outdated {
            lines.push(
                "  an older version has made this mount: unmount it and mount it again to get all \
                 features"
                    .into(),
            );
        }
    }

    if !status.mounts.is_empty() {
        lines.extend(
            fuse::kernel_lacks()
                .iter()
                .map(|lack| format!("  on this kernel, {lack}")),
        );
    }
    lines.join("\n")
}

/// A cluster can have thousands of volumes, so these lines only sum them up.
fn volume_lines(
    Status {
        volumes, drivers, ..
    }: &Status,
) -> Vec<String> {
    let mut lines =
        Vec::from_iter((volumes.len() + drivers.len() > 0).then(|| "\nvolumes".to_owned()));
    if !volumes.is_empty() {
        let used = volumes.iter().filter_map(|own| own.used_bytes).sum();
        let busy = volumes.iter().filter(|own| !own.nodes.is_empty());
        lines.push(format!(
            "  {} in all, {} in use, {} used; see 'pulsar volume list'",
            volumes.len(),
            busy.count(),
            human(used)
        ));
    }

    let mut nodes = std::collections::BTreeMap::<_, Vec<_>>::new();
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
    } = summary;
    let plural = if *count == 1 { "" } else { "s" };
    let snapshots =
        age_s.map(|age| format!("{count} snapshot{plural}, the newest {} old", duration(age)));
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
                    Level::Ok
                } else {
                    Level::Warning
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
        role.map(|role| describe_role(role, *received_s)),
    ]
    .into_iter()
    .flatten()
    .chain(copies);
    parts
        .reduce(|all, part| format!("{all}; {part}"))
        .map(|line| format!("    {line}"))
}

fn copy_text(copy: &node::report::status::CopyStatus) -> String {
    let (level, state) = match (copy.state, copy.reachable) {
        (CopyState::InSync, true) => (Level::Ok, "in sync"),
        (CopyState::InSync, false) => (Level::Bad, "in sync, unreachable"),
        (CopyState::Syncing, true) => (Level::Warning, "syncing"),
        (CopyState::Stale, true) => (Level::Warning, "out of date"),
        (_, false) => (Level::Warning, "out of date, unreachable"),
    };
    format!("{} d{} {}", copy.node, copy.disk, colour(level, state))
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

pub(crate) fn resync_line(r: &Resync) -> String {
    let rate = if r.rate_bytes_s > 0 {
        format!(", {}/s", human(r.rate_bytes_s))
    } else {
        String::new()
    };
    let eta = match r.eta_s {
        Some((low, high)) if duration(low) == duration(high) => {
            format!(", about {} more", duration(high))
        }
        Some((low, high)) => format!(", {} to {} more", duration(low), duration(high)),
        None => String::new(),
    };
    format!(
        "  m{} on d{}: {} left to compare, {} copied{rate}{eta}",
        r.mirror,
        r.disk,
        human(r.left_bytes),
        human(r.done_bytes)
    )
}
