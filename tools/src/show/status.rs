//! Renders the report of `pulsar status` as text.

use cluster::Layer;
use mirror::DiskErrors;
use node::report::size::{duration, human};
use node::report::status::{
    Answer, CopyState, DiskState, Level, MirrorStatus, NodeStatus, Problem, Resync, ServiceState, Standing, Status, layer_name,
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
    let all = [("is the data safe?", safe), ("can a node be lost now?", lose), ("are writes accepted?", writes)];
    all.map(|(question, answer)| answer_line(question, answer)).into()
}

/// A node's labels, as `pulsar node label` takes them. `None` if it has none.
pub(crate) fn labels_text(node: &NodeStatus) -> Option<String> {
    let pairs: Vec<String> = node.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    (!pairs.is_empty()).then(|| pairs.join(" "))
}

pub(crate) fn problem_lines(problems: &[Problem]) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in problems {
        lines.push(format!("\n{}  [{}]", colour(problem.level, &problem.what), problem.code));
        lines.push(format!("  to do: {}", problem.action));
    }
    lines
}

#[must_use]
pub(crate) fn render(status: &Status, problems_only: bool) -> String {
    if problems_only && status.worst() == Level::Ok {
        return "all is well".into();
    }
    let mut lines = answers(&status.data_safe, &status.can_lose_node, &status.writes_accepted);
    lines.extend(status.can_lose_domain.iter().map(|(key, answer)| answer_line(&format!("can a {key} be lost now?"), answer)));
    lines.extend(problem_lines(&status.problems));
    if problems_only {
        return lines.join("\n");
    }
    let leader = status.leader.as_ref().map_or_else(|| "leader unknown".into(), |l| format!("led by {l}"));
    let recovered = if status.recovered == Layer::Fs {
        "all layers recovered".into()
    } else {
        format!("last recovered layer: {}", layer_name(status.recovered))
    };
    lines.push(format!(
        "\ncluster {}, epoch {}, {leader}, {recovered}; reported by {}, up for {}",
        status.cluster,
        status.epoch,
        status.node,
        duration(status.uptime_s)
    ));
    let plans = |leaving: bool, drain: Option<&str>| match drain {
        _ if leaving => colour(Level::Warning, ", leaves once its copies have moved"),
        Some(drain) => colour(Level::Warning, &format!(", {drain}")),
        None => String::new(),
    };
    lines.push("\nnodes".into());
    for n in &status.nodes {
        let state = if n.up { colour(Level::Ok, "up") } else { colour(Level::Bad, "down") };
        let role = match (n.leader, n.voter) {
            (true, _) => ", leader",
            (false, true) => ", voter",
            (false, false) => "",
        };
        let leaving = plans(n.leaving, n.drain.as_deref()) + if n.standby { ", on standby" } else { "" };
        let labels = labels_text(n).map_or_else(String::new, |labels| format!(", {labels}"));
        let build = n.build.version.as_ref().zip(n.build.commit.as_ref());
        let build = build.map_or_else(String::new, |(version, commit)| format!(", version {version} (commit {commit})"));
        lines.push(format!("  {:<12} {:<22} {state}{role}{leaving}{labels}{build}", n.name, n.addr));
    }
    if !status.services.is_empty() {
        lines.push("\nservices".into());
    }
    for s in &status.services {
        let level = match s.state {
            ServiceState::Running if !s.reason.is_empty() || s.members.iter().any(|member| member.state != Standing::Current) => {
                Level::Warning
            }
            ServiceState::Running | ServiceState::Done => Level::Ok,
            ServiceState::Starting | ServiceState::Stopped => Level::Warning,
            ServiceState::Waiting | ServiceState::Failing | ServiceState::Stuck => Level::Bad,
        };
        let state = [colour(level, &s.state.to_string())].into_iter().chain(s.addresses.iter().cloned());
        let state = state.chain(s.listen.iter().map(|address| format!("a {} at {address}", s.kind)));
        lines.push(format!("  {:<12} {:<22} {}", s.name, s.node.as_deref().unwrap_or("-"), Vec::from_iter(state).join(", ")));
    }
    if !status.disks.is_empty() {
        lines.push("\ndisks".into());
    }
    for d in &status.disks {
        let level = if d.state == DiskState::Ok { Level::Ok } else { Level::Bad };
        lines.push(format!(
            "  d{:<11} {:<22} {}, {} of {} allocated to file systems{}",
            d.id,
            d.node,
            colour(level, &d.state.to_string()),
            human(d.used_bytes),
            human(d.size_bytes),
            plans(d.leaving, d.drain.as_deref())
        ));
        if d.facts.buffered {
            lines.push("    buffered: its storage refuses direct I/O".into());
        }
        if let Some(errors) = d.facts.errors.filter(|errors| *errors != DiskErrors::default()) {
            lines.push(format!("    errors: {}", colour(Level::Warning, &errors_text(errors))));
        }
    }
    if !status.filesystems.is_empty() {
        lines.push("\nfile systems".into());
    }
    for f in &status.filesystems {
        let used = f.used_bytes.map_or_else(String::new, |u| format!("{} used of ", human(u)));
        let state = if f.formatted { "" } else { ", not formatted" };
        let copies = if f.copies == 1 { "copy" } else { "copies" };
        let spread = f.spread.as_ref().map_or_else(String::new, |key| format!(", spread={key}"));
        lines.push(format!("  {:<12} {} {copies}, {used}{}{spread}{state}", f.name, f.copies, human(f.size_bytes)));
        let mirrors: Vec<_> = status.mirrors.iter().filter(|m| m.fs == f.name).collect();
        let well = |m: &&&MirrorStatus| {
            let nodes: std::collections::BTreeSet<_> = m.copies.iter().map(|c| &c.node).collect();
            nodes.len() >= usize::from(f.copies) && m.copies.iter().all(|c| c.state == CopyState::InSync && c.reachable)
        };
        let good = mirrors.iter().filter(well).count();
        lines.push(format!(
            "    {good} of {} mirrors have all copies in sync{}",
            mirrors.len(),
            if good == mirrors.len() { "" } else { "; the others:" }
        ));
        // Most mirrors are healthy, and listing them would only add noise. `--json` has them.
        for m in mirrors.iter().filter(|m| !well(m)) {
            let copies: Vec<String> = m
                .copies
                .iter()
                .map(|c| {
                    let (level, state) = match (c.state, c.reachable) {
                        (CopyState::InSync, true) => (Level::Ok, "in sync"),
                        (CopyState::InSync, false) => (Level::Bad, "in sync, unreachable"),
                        (CopyState::Syncing, true) => (Level::Warning, "syncing"),
                        (CopyState::Stale, true) => (Level::Warning, "out of date"),
                        (_, false) => (Level::Warning, "out of date, unreachable"),
                    };
                    format!("{} d{} {}", c.node, c.disk, colour(level, state))
                })
                .collect();
            lines.push(format!("    m{:<9} {:<9} {}", m.id, human(m.size_bytes), copies.join("; ")));
        }
    }
    if !status.resync.is_empty() {
        lines.push("\nresync".into());
    }
    lines.extend(status.resync.iter().map(resync_line));
    lines.push(format!(
        "\nspace: {} raw, {} of it not allocated to a file system; this node: {} not yet on disk, {} cached",
        human(status.raw_bytes),
        human(status.raw_free_bytes),
        human(status.dirty_bytes),
        human(status.cached_bytes)
    ));
    // This is advice about space, so it stays away from the answers that decide the exit code.
    lines.extend(status.can_heal_node.iter().map(|answer| answer_line("could it heal a lost node?", answer)));
    lines.extend(status.page.iter().map(|page| format!("status page: {page}")));
    for m in &status.mounts {
        lines.push(format!("mounted here: {} on {}", m.fs, m.dir));
        if m.is_outdated {
            lines.push("  an older version has made this mount: unmount it and mount it again to get all features".into());
        }
    }
    if !status.mounts.is_empty() {
        lines.extend(fuse::kernel_lacks().iter().map(|lack| format!("  on this kernel, {lack}")));
    }
    lines.join("\n")
}

pub(crate) fn errors_text(errors: DiskErrors) -> String {
    match errors {
        DiskErrors { read: 0, write: 0, damaged: 0 } => "none".into(),
        DiskErrors { read, write, damaged } => format!("{read} read, {write} write, {damaged} damaged"),
    }
}

pub(crate) fn resync_line(r: &Resync) -> String {
    let rate = if r.rate_bytes_s > 0 { format!(", {}/s", human(r.rate_bytes_s)) } else { String::new() };
    let eta = match r.eta_s {
        Some((low, high)) if duration(low) == duration(high) => format!(", about {} more", duration(high)),
        Some((low, high)) => format!(", {} to {} more", duration(low), duration(high)),
        None => String::new(),
    };
    format!("  m{} on d{}: {} left to compare, {} copied{rate}{eta}", r.mirror, r.disk, human(r.left_bytes), human(r.done_bytes))
}
