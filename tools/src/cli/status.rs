//! `pulsar status` and the lists: prints the report as text. Without `--probe`, they answer within
//! two seconds, even if the daemon is down or this node is cut off.

use super::cluster::unexpected;
use super::{BECOME_NODE, DaemonChoice, NO_NODE, ONLY_DEV};
use crate::show::status::{
    answers, errors_text, labels_text, problem_lines, render, role_of, verdict,
};
use crate::show::tables::Narrow;
use crate::show::terminal::{Screen, Stream};
use crate::show::{json, table_with};
use clap::Args;
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use daemon::disks::labels;
use daemon::settings::{CONFIG_FILE, CONTROL_SOCKET, Settings};
use failure::{Failure, Outcome};
use reports::answer::{Answer as Reply, ProbeScope};
use reports::size::human;
use reports::status::{Answer, DiskStatus, Problem, ProblemCode, SCHEMA_VERSION, Severity, Status};
use serde::Serialize;
use std::path::Path;

#[derive(Clone, Debug, Args)]
pub(super) struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Show only problems; exit code 0 if all is well, 1 for warnings, 2 if data cannot be reached
    /// or written
    #[arg(short = 'x')]
    problems_only: bool,
    /// First read each disk, even one that sleeps. This needs root, and takes up to 45 s
    #[arg(long)]
    probe: bool,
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
            NoAnswer::NotRunning(..) => (
                ProblemCode::DaemonDown,
                "start it, or run this command on another node",
            ),
            NoAnswer::Starting => (
                ProblemCode::DaemonStarting,
                "wait, or run this command on another node",
            ),
            NoAnswer::NotAllowed(_) => (ProblemCode::NotAllowed, "run this command as root"),
            NoAnswer::TimedOut(_) | NoAnswer::Broken(_) | NoAnswer::Shortage(_) => (
                ProblemCode::DaemonSilent,
                "check its log, or run this command on another node",
            ),
        };

        let unknown = |text: &str| Answer::new(Severity::Unknown, text);
        NoStatus {
            schema_version: SCHEMA_VERSION,
            current: false,
            data_safe: unknown("unknown: this node's daemon does not reply; ask another node"),
            can_lose_node: unknown("unknown"),
            writes_accepted: Answer::new(Severity::Bad, "not on this node"),
            problems: vec![Problem::new(code, why.to_string(), action)],
        }
    }
}

fn fetch(place: &DaemonChoice) -> Outcome<Result<Status, NoAnswer>> {
    if place.is_no_node() {
        return Ok(Err(NoAnswer::NotRunning(
            CONTROL_SOCKET.into(),
            "no such file".into(),
        )));
    }

    // Ordinary users may be unable to read the settings, but most nodes have the default socket.
    let is_default =
        place.config_file() == Path::new(CONFIG_FILE) && !nix::unistd::geteuid().is_root();
    let client = place.client().or_else(|e| {
        if is_default {
            Ok(Client::new(CONTROL_SOCKET))
        } else {
            Err(e)
        }
    })?;
    match client.try_call(Request::Status, QUICK) {
        Ok(Reply::Status(status)) => Ok(Ok(*status)),
        Ok(Reply::Error { message, .. }) => Err(Failure::new(message)),
        Ok(other) => Err(unexpected(&other)),
        Err(e) => Ok(Err(e)),
    }
}

fn probe_and_fetch(place: &DaemonChoice) -> Outcome<Result<Status, NoAnswer>> {
    let doubts = super::probes::doubts(&place.client()?, ProbeScope::All)?;
    let mut fetched = fetch(place)?;
    if let Ok(status) = &mut fetched {
        if !doubts.is_empty() && status.can_lose_node.level == Severity::Ok {
            status.can_lose_node = Answer::new(
                Severity::Warning,
                "perhaps not: a disk has not passed its test",
            );
        }
        status.problems.extend(doubts);
    }
    Ok(fetched)
}

pub(super) fn run(place: &DaemonChoice, args: &StatusArgs) -> Outcome<u8> {
    let mut fetched = fetch(place)?;
    if args.probe && fetched.as_ref().is_ok_and(|status| status.current) {
        fetched = probe_and_fetch(place)?;
    }

    let (text, level, problems) = match fetched {
        Ok(status) => {
            if args.json {
                json(&status)?;
            }
            let text = render(&status, args.problems_only);
            (text, status.worst(), status.problems)
        }
        Err(why) => {
            let mut none = NoStatus::new(&why);
            for problem in &mut none.problems {
                if place.has_only_dev() {
                    problem.what = ONLY_DEV.into();
                    problem.action = "run 'pulsar dev status' or 'pulsar dev on 1 status'".into();
                } else if place.is_no_node() {
                    let removal = Settings::require_not_removed(&place.config_file()).err();
                    problem.what = removal.map_or_else(|| NO_NODE.into(), |why| why.message);
                    problem.action = BECOME_NODE.into();
                } else if let Ok(settings) = Settings::load(&place.config_file())
                    && let Err(refusal) = daemon::clones::check(&settings.state_dir)
                {
                    problem.what = refusal.message;
                    problem.action = "otherwise leave pulsard off on this machine".into();
                }
            }
            if matches!(why, NoAnswer::NotRunning(..) | NoAnswer::Starting)
                && let Some((name, listen)) = name_and_address(place)
            {
                daemon::commands::whereabouts::report_own_address(
                    &name,
                    listen,
                    &mut none.problems,
                );
            }
            if args.json {
                json(&none)?;
            }
            let mut lines = answers(&none.data_safe, &none.can_lose_node, &none.writes_accepted);
            lines.extend(problem_lines(&none.problems));
            (lines.join("\n"), Severity::Bad, none.problems)
        }
    };
    if !args.json {
        let is_one_line = args.problems_only && level == Severity::Ok;
        match Stream::Output.screen().filter(|_| !is_one_line) {
            Some(screen) => print_on_screen(&text, &verdict(level, &problems), screen),
            None => Stream::Output.print(&text),
        }
    }

    Ok(match level {
        Severity::Warning if args.problems_only => 1,
        Severity::Bad | Severity::Unknown if args.problems_only => 2,
        _ => 0,
    })
}

/// Prints the report so that its answers and its verdict are both in sight afterwards. It first
/// gives up its blank lines for that. If that is not enough, it repeats the answers at the end.
fn print_on_screen(report: &str, verdict: &str, screen: Screen) {
    // The next prompt needs a line too.
    let fits = |text: &str| Stream::Output.wrap(text).lines().count() < screen.lines;
    let spacious = format!("{report}\n\n{verdict}");
    let dense = spacious.replace("\n\n", "\n");
    let text = if fits(&spacious) {
        spacious
    } else if fits(&dense) {
        dense
    } else {
        let answers = report.split("\n\n").next().unwrap_or_default();
        format!("{report}\n\n{answers}\n\n{verdict}")
    };
    Stream::Output.print(&text);
}

/// The node's name and address. For a node of `pulsar dev`, this enters the network that has it.
fn name_and_address(place: &DaemonChoice) -> Option<(String, std::net::SocketAddr)> {
    let file = place.config_file();
    let settings = Settings::load(&file).ok()?;
    if let Some(netns) = crate::dev::netns_of(&file) {
        crate::dev::netns::enter(&netns).ok()?;
    }
    let listen = settings.address().ok()?;
    Some((settings.name, listen))
}

fn fetched(place: &DaemonChoice) -> Outcome<Status> {
    place.require_node()?;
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
    rows: Vec<Vec<String>>,
) -> Outcome<u8> {
    if as_json {
        return json(&Listed {
            schema_version: SCHEMA_VERSION,
            current: status.current,
            items,
        })
        .map(|()| 0);
    }

    if !status.current {
        let warning = format!(
            "this node is {}; this is its last known state",
            status.absence()
        );
        Stream::Errors.print(&warning);
    }

    table_with(Narrow::without(&["UUID"]), heads, rows);
    Ok(0)
}

/// Appends to the state of a node or a disk that it is leaving, or how far its drain is.
fn with_plans(state: &str, leaving: bool, drain: Option<&str>) -> String {
    if leaving { Some("leaving") } else { drain }
        .map_or_else(|| state.into(), |plan| format!("{state}, {plan}"))
}

pub(super) fn nodes(place: &DaemonChoice, as_json: bool) -> Outcome<u8> {
    let status = fetched(place)?;
    let rows = status.nodes.iter().map(|n| {
        let state = with_plans(
            if n.up { "up" } else { "down" },
            n.up && n.leaving,
            n.drain.as_deref(),
        );
        let state = if n.standby {
            format!("{state}, on standby")
        } else {
            state
        };
        let role = role_of(n).unwrap_or("-");
        let labels = labels_text(n).unwrap_or_else(|| "-".into());

        vec![
            n.name.clone(),
            n.addr.clone(),
            state,
            role.into(),
            n.id.to_string(),
            labels,
        ]
    });

    listed(
        &status,
        &status.nodes,
        as_json,
        &["NAME", "ADDRESS", "STATE", "ROLE", "NUMBER", "LABELS"],
        rows.collect(),
    )
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".into())
}

/// The path, the use and the drive of the SSD with a disk's front.
fn front_cells(disk: &DiskStatus) -> [String; 3] {
    let Some(ssd) = &disk.ssd else {
        return [disk.facts.front.clone(), None, None].map(or_dash);
    };
    let used = format!("{} of {}", human(ssd.used_bytes), human(ssd.size_bytes));
    [ssd.path.clone(), used, or_dash(ssd.drive.describe())]
}

pub(super) fn disks(place: &DaemonChoice, as_json: bool) -> Outcome<u8> {
    let status = fetched(place)?;
    // No daemon reports the path of a missing disk, but its node has a record.
    let places = Settings::load(&place.config_file())
        .map(|settings| labels::places(&settings.state_dir))
        .unwrap_or_default();
    let has_fronts = status
        .disks
        .iter()
        .any(|disk| disk.facts.front.is_some() || disk.ssd.is_some());
    let rows = status.disks.iter().map(|d| {
        let recorded = || {
            places
                .get(&d.uuid)
                .map_or_else(|| "-".into(), |path| path.display().to_string())
        };
        let state = with_plans(&d.state.to_string(), d.leaving, d.drain.as_deref());
        let path = d.facts.path.clone().unwrap_or_else(recorded);
        let errors = d.facts.errors.map_or("-".into(), errors_text);

        let mut row = vec![
            format!("d{}", d.id),
            d.node.clone(),
            state,
            human(d.size_bytes),
            human(d.used_bytes),
            d.uuid.clone(),
            path,
            errors,
            d.class.map_or("-".into(), |class| class.to_string()),
        ];
        if has_fronts {
            row.extend(front_cells(d));
        }
        row.push(or_dash(d.drive.serial.clone()));
        row.push(or_dash(d.drive.model.clone()));
        row
    });

    let mut heads = vec![
        "DISK",
        "NODE",
        "STATE",
        "SIZE",
        "ALLOCATED",
        "UUID",
        "PATH",
        "ERRORS",
        "CLASS",
    ];
    if has_fronts {
        heads.extend(["FRONT", "SSD-USED", "SSD-DRIVE"]);
    }
    heads.extend(["SERIAL", "MODEL"]);
    listed(&status, &status.disks, as_json, &heads, rows.collect())
}

fn mappings_setting(are_shared: bool) -> &'static str {
    if are_shared { "shared" } else { "exclusive" }
}

pub(super) fn filesystems(place: &DaemonChoice, as_json: bool) -> Outcome<u8> {
    let status = fetched(place)?;
    let has_classes = status
        .filesystems
        .iter()
        .any(|fs| fs.class.or(fs.structures).is_some());
    let has_events = status.filesystems.iter().any(|fs| fs.events);
    let shares_mappings = status.filesystems.iter().any(|fs| fs.shared_mappings);
    let caches_always = status.filesystems.iter().any(|fs| fs.always_cached);
    let rows = status.filesystems.iter().map(|f| {
        let used = f.used_bytes.map_or("-".into(), human);
        let state = if f.formatted {
            "ready"
        } else {
            "not formatted"
        };
        let limit = f
            .limit_bytes
            .map_or_else(|| if f.reserved { "-" } else { "none" }.into(), human);
        let reserve = match f.reserve_bytes {
            _ if f.reserved => "yes".into(),
            0 => "no".into(),
            bytes => human(bytes),
        };
        let spread = f.spread.clone().unwrap_or_else(|| "none".into());

        let mut row = vec![
            f.name.clone(),
            f.copies.to_string(),
            human(f.size_bytes),
            used,
            f.taken_bytes.map_or("-".into(), human),
            state.into(),
            limit,
            reserve,
            spread,
        ];
        if has_classes {
            row.push(f.class.map_or("any".into(), |class| class.to_string()));
            row.push(
                f.structures
                    .map_or("none".into(), |class| class.to_string()),
            );
        }
        if has_events {
            row.push(if f.events { "on" } else { "off" }.into());
        }
        if shares_mappings {
            row.push(mappings_setting(f.shared_mappings).into());
        }
        if caches_always {
            row.push(if f.always_cached { "always" } else { "auto" }.into());
        }
        row
    });

    let mut heads = vec![
        "NAME", "COPIES", "SIZE", "USED", "TAKEN", "STATE", "LIMIT", "RESERVED", "SPREAD",
    ];
    if has_classes {
        heads.extend(["CLASS", "STRUCTURES"]);
    }
    if has_events {
        heads.push("EVENTS");
    }
    if shares_mappings {
        heads.push("MAPPINGS");
    }
    if caches_always {
        heads.push("CACHE");
    }
    listed(
        &status,
        &status.filesystems,
        as_json,
        &heads,
        rows.collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::show::status::resync_line;
    use reports::status::{Resync, assess};
    use reports::testing::{facts, three, view};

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
    fn only_domains_count_as_problems() {
        let mut status = assess(&view(three()), &facts());
        let no = Answer::new(Severity::Warning, "no");
        status.can_heal_node = Some(no.clone());
        assert!(render(&status, false).contains("\ncould it heal a lost node?  "));
        assert_eq!(render(&status, true), "all is well");

        status.can_lose_domain.insert("rack".into(), no);
        let text = render(&status, true);
        assert!(
            text.contains("\ncan a rack be lost now?  ") && !text.contains("heal"),
            "{text}"
        );
    }

    #[test]
    fn one_copy_is_singular() {
        let mut config = three();
        for fs in config.filesystems.values_mut() {
            fs.copies = 1;
        }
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
        assert_eq!(
            resync_line(&r),
            "  m2 on d3: 1.0 GiB left to compare, 1.0 MiB copied, 10.0 MiB/s, 90 s to 5 min more"
        );
    }
}
