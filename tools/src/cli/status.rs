//! `pulsar status` and the lists: prints the report as text. They answer within two seconds, even if the daemon is down or this
//! node is cut off.

use super::cluster::unexpected;
use super::{Place, json, table};
use crate::control::client::{Client, NoAnswer, QUICK};
use crate::control::{Answer as Reply, Request};
use crate::daemon::labels;
use crate::failure::{Failure, Outcome};
use crate::settings::{CONFIG_FILE, CONTROL_SOCKET, Settings};
use crate::size::{duration, human};
use crate::status::{Answer, Level, MirrorStatus, Problem, Resync, SCHEMA_VERSION, Status};
use clap::Args;
use mirror::DiskErrors;
use serde::Serialize;
use std::io::IsTerminal;
use std::path::Path;

/// `pulsar status`.
#[derive(Clone, Debug, Args)]
pub(super) struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Show only problems; exit code 0 if all is well, 1 for warnings, 2 if data cannot be reached or written
    #[arg(short = 'x')]
    problems_only: bool,
}

/// The report if the daemon does not reply.
#[derive(Serialize)]
struct NoStatus {
    schema_version: u32,
    current: bool,
    data_safe: Answer,
    can_lose_node: Answer,
    writes_accepted: Answer,
    problems: Vec<Problem>,
}

impl NoStatus {
    fn new(why: &NoAnswer) -> Self {
        let (code, action) = match why {
            NoAnswer::NotRunning(..) => ("daemon_down", "start it, or run this command on another node"),
            NoAnswer::Starting => ("daemon_starting", "wait, or run this command on another node"),
            NoAnswer::NotAllowed(_) => ("not_allowed", "run this command as root"),
            NoAnswer::TimedOut(_) | NoAnswer::Broken(_) => {
                ("daemon_silent", "check its log, or run this command on another node")
            }
        };
        let unknown = |text: &str| Answer { level: Level::Unknown, text: text.into() };
        NoStatus {
            schema_version: SCHEMA_VERSION,
            current: false,
            data_safe: unknown("unknown: this node's daemon does not reply; ask another node"),
            can_lose_node: unknown("unknown"),
            writes_accepted: Answer { level: Level::Bad, text: "not on this node".into() },
            problems: vec![Problem { code: code.into(), level: Level::Bad, what: why.to_string(), action: action.into() }],
        }
    }
}

fn fetch(place: &Place) -> Outcome<Result<Status, NoAnswer>> {
    // Ordinary users may be unable to read the settings, but most nodes have the default socket.
    let is_default = place.config_file() == Path::new(CONFIG_FILE) && !nix::unistd::geteuid().is_root();
    let client = place.client().or_else(|e| if is_default { Ok(Client::new(CONTROL_SOCKET)) } else { Err(e) })?;
    match client.try_call(Request::Status, QUICK) {
        Ok(Reply::Status(status)) => Ok(Ok(*status)),
        Ok(Reply::Error { message }) => Err(Failure::new(message)),
        Ok(other) => Err(unexpected(&other)),
        Err(e) => Ok(Err(e)),
    }
}

pub(super) fn run(place: &Place, args: &StatusArgs) -> Outcome<u8> {
    let (text, level) = match fetch(place)? {
        Ok(status) => {
            if args.json {
                json(&status)?;
            }
            (render(&status, args.problems_only), status.worst())
        }
        Err(why) => {
            let none = NoStatus::new(&why);
            if args.json {
                json(&none)?;
            }
            let mut lines = answers(&none.data_safe, &none.can_lose_node, &none.writes_accepted);
            lines.extend(problem_lines(&none.problems));
            (lines.join("\n"), Level::Bad)
        }
    };
    if !args.json {
        say!("{text}");
    }
    Ok(match (args.problems_only, level) {
        (true, Level::Ok) => 0,
        (true, Level::Warning) => 1,
        (true, _) => 2,
        (false, _) => 0,
    })
}

fn colour(level: Level, text: &str) -> String {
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

fn answers(safe: &Answer, lose: &Answer, writes: &Answer) -> Vec<String> {
    [("is the data safe?        ", safe), ("can a node be lost now?  ", lose), ("are writes accepted?     ", writes)]
        .iter()
        .map(|(question, answer)| format!("{question}{}", colour(answer.level, &answer.text)))
        .collect()
}

fn problem_lines(problems: &[Problem]) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in problems {
        lines.push(format!("\n{}  [{}]", colour(problem.level, &problem.what), problem.code));
        lines.push(format!("  to do: {}", problem.action));
    }
    lines
}

#[must_use]
pub(super) fn render(status: &Status, problems_only: bool) -> String {
    if problems_only && status.worst() == Level::Ok {
        return "all is well".into();
    }
    let mut lines = answers(&status.data_safe, &status.can_lose_node, &status.writes_accepted);
    lines.extend(problem_lines(&status.problems));
    if problems_only {
        return lines.join("\n");
    }
    let leader = status.leader.as_ref().map_or_else(|| "leader unknown".into(), |l| format!("led by {l}"));
    let recovered = if status.recovered == "fs" {
        "all layers recovered".into()
    } else {
        format!("last recovered layer: {}", status.recovered)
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
        let leaving = plans(n.leaving, n.drain.as_deref());
        lines.push(format!("  {:<12} {:<22} {state}{role}{leaving}", n.name, n.addr));
    }
    if !status.disks.is_empty() {
        lines.push("\ndisks".into());
    }
    for d in &status.disks {
        let level = if d.state == "ok" { Level::Ok } else { Level::Bad };
        lines.push(format!(
            "  d{:<11} {:<22} {}, {} of {} allocated to file systems{}",
            d.id,
            d.node,
            colour(level, &d.state),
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
        lines.push(format!("  {:<12} {} {copies}, {used}{}{state}", f.name, f.copies, human(f.size_bytes)));
        let mirrors: Vec<_> = status.mirrors.iter().filter(|m| m.fs == f.name).collect();
        let well = |m: &&&MirrorStatus| {
            let nodes: std::collections::BTreeSet<_> = m.copies.iter().map(|c| &c.node).collect();
            nodes.len() >= usize::from(f.copies) && m.copies.iter().all(|c| c.state == "in_sync" && c.reachable)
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
                    let (level, state) = match (c.state.as_str(), c.reachable) {
                        ("in_sync", true) => (Level::Ok, "in sync"),
                        ("in_sync", false) => (Level::Bad, "in sync, unreachable"),
                        ("syncing", true) => (Level::Warning, "syncing"),
                        (_, true) => (Level::Warning, "out of date"),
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
    lines.extend(status.page.iter().map(|page| format!("status page: {page}")));
    for m in &status.mounts {
        lines.push(format!("mounted here: {} on {}", m.fs, m.dir));
    }
    if !status.mounts.is_empty() {
        lines.extend(crate::mount::kernel_lacks().iter().map(|lack| format!("  on this kernel, {lack}")));
    }
    lines.join("\n")
}

fn errors_text(errors: DiskErrors) -> String {
    match errors {
        DiskErrors { read: 0, write: 0, damaged: 0 } => "none".into(),
        DiskErrors { read, write, damaged } => format!("{read} read, {write} write, {damaged} damaged"),
    }
}

fn resync_line(r: &Resync) -> String {
    let rate = if r.rate_bytes_s > 0 { format!(", {}/s", human(r.rate_bytes_s)) } else { String::new() };
    let eta = match r.eta_s {
        Some((low, high)) if duration(low) == duration(high) => format!(", about {} more", duration(high)),
        Some((low, high)) => format!(", {} to {} more", duration(low), duration(high)),
        None => String::new(),
    };
    format!("  m{} on d{}: {} left to compare, {} copied{rate}{eta}", r.mirror, r.disk, human(r.left_bytes), human(r.done_bytes))
}

fn fetched(place: &Place) -> Outcome<Status> {
    fetch(place)?.map_err(Failure::from)
}

#[derive(Serialize)]
struct Listed<'a, T> {
    schema_version: u32,
    current: bool,
    items: &'a [T],
}

fn listed<T: Serialize>(
    status: &Status,
    items: &[T],
    as_json: bool,
    heads: &[&str],
    row: impl Fn(&T) -> Vec<String>,
) -> Outcome<u8> {
    if as_json {
        json(&Listed { schema_version: SCHEMA_VERSION, current: status.current, items })?;
        return Ok(0);
    }
    if !status.current {
        eprintln!("this node is {}; this is its last known state, from epoch {}", status.absence(), status.epoch);
    }
    let mut rows = vec![heads.iter().map(|h| (*h).to_string()).collect()];
    rows.extend(items.iter().map(row));
    table(&rows);
    Ok(0)
}

/// Appends to the state of a node or a disk that it is leaving, or how far its drain is.
fn with_plans(state: &str, leaving: bool, drain: Option<&str>) -> String {
    if leaving { Some("leaving") } else { drain }.map_or_else(|| state.into(), |plan| format!("{state}, {plan}"))
}

pub(super) fn nodes(place: &Place, as_json: bool) -> Outcome<u8> {
    let status = fetched(place)?;
    listed(&status, &status.nodes, as_json, &["NAME", "ADDRESS", "STATE", "ROLE"], |n| {
        let role = if n.leader {
            "leader"
        } else if n.voter {
            "voter"
        } else {
            "-"
        };
        let state = with_plans(if n.up { "up" } else { "down" }, n.up && n.leaving, n.drain.as_deref());
        vec![n.name.clone(), n.addr.clone(), state, role.into()]
    })
}

pub(super) fn disks(place: &Place, as_json: bool) -> Outcome<u8> {
    let status = fetched(place)?;
    // No daemon reports the path of a missing disk, but its node has a record.
    let places = Settings::load(&place.config_file()).map(|settings| labels::places(&settings.state_dir)).unwrap_or_default();
    listed(&status, &status.disks, as_json, &["DISK", "NODE", "STATE", "SIZE", "USED", "UUID", "PATH", "ERRORS"], |d| {
        let recorded = || places.get(&d.uuid).map_or_else(|| "-".into(), |path| path.display().to_string());
        vec![
            format!("d{}", d.id),
            d.node.clone(),
            with_plans(&d.state, d.leaving, d.drain.as_deref()),
            human(d.size_bytes),
            human(d.used_bytes),
            d.uuid.clone(),
            d.facts.path.clone().unwrap_or_else(recorded),
            d.facts.errors.map_or_else(|| "-".into(), errors_text),
        ]
    })
}

pub(super) fn filesystems(place: &Place, as_json: bool) -> Outcome<u8> {
    let status = fetched(place)?;
    listed(&status, &status.filesystems, as_json, &["NAME", "COPIES", "SIZE", "USED", "STATE"], |f| {
        vec![
            f.name.clone(),
            f.copies.to_string(),
            human(f.size_bytes),
            f.used_bytes.map_or_else(|| "-".into(), human),
            if f.formatted { "ready" } else { "not formatted" }.into(),
        ]
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::assess;
    use crate::status::tests::{facts, three, view};

    #[test]
    fn the_three_answers_come_first() {
        let status = assess(&view(three()), &facts());
        let text = render(&status, false);
        let first: Vec<&str> = text.lines().take(3).collect();
        assert_eq!(
            first,
            [
                "is the data safe?        yes, every block is on 2 disks of different nodes",
                "can a node be lost now?  yes, any one",
                "are writes accepted?     yes"
            ]
        );
        assert_eq!(render(&status, true), "all is well");
    }

    #[test]
    fn one_copy_is_singular() {
        let mut config = three();
        config.filesystems.values_mut().for_each(|fs| fs.copies = 1);
        assert!(render(&assess(&view(config), &facts()), false).contains(" 1 copy, "));
    }

    #[test]
    fn resync_shows_a_range() {
        let r = Resync {
            mirror: 2,
            disk: 3,
            left_bytes: 1 << 30,
            done_bytes: 1 << 20,
            scanned_bytes: 0,
            rate_bytes_s: 10 << 20,
            eta_s: Some((90, 300)),
        };
        assert_eq!(resync_line(&r), "  m2 on d3: 1.0 GiB left to compare, 1.0 MiB copied, 10.0 MiB/s, 90 s to 5 min more");
    }
}
