//! `pulsar replicate`: keeps copies of file systems at other sites.

use super::consent::Consent;
use super::directories::{self, Past, Preference};
use super::send::{ask, ask_text};
use super::{DaemonChoice, Format, preview, role};
use crate::show::json;

use clap::{Args, Subcommand};
use cluster::config::{ReplicaOptions, TimeOfDay};
use daemon::control::client::Client;
use daemon::control::transfer::{Order, RoleOrder, Start, Wish};
use daemon::transfer::Address;
use failure::{Outcome, bail};
use reports::answer::Answer;
use reports::replicas::{
    ReplicaState, RoleStatus, advise_on_silence, describe_role, explain_promotion,
};
use reports::size::{Size, duration, human};
use reports::status::SCHEMA_VERSION;
use reports::transfer::{ReplicaStatus, RunStatus, TransferReport};
use std::time::{Duration, UNIX_EPOCH};

/// The last second that has a date with four digits.
const TIME_MAX: u64 = 253_402_300_799;

#[derive(Debug, Subcommand)]
pub(super) enum ReplicateCommand {
    /// Test a target directory, and then copy a file system there regularly from this node; or
    /// change the options of such a replication
    Add {
        #[command(flatten)]
        orders: Orders,
        /// Continue in a directory that you have filled with rsync or from a portable disk, and
        /// send only what differs
        #[arg(long)]
        adopt: bool,
        /// Adopt even the copy of another file system. All that the run replaces moves to
        /// .pulsar-receive/aside
        #[arg(long, requires = "adopt")]
        discard: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Show the state of each copy, and the replicas of this cluster. Exits with 1 if a copy is
    /// degraded, late or failing, or if a replica gets no runs
    #[command(visible_alias = "list", alias = "ls")]
    Status {
        /// Name of the file system [default: all]
        fs: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Bring copies up to date now. Exits with 1 if a run fails, or if the source cannot read a
    /// file
    Run {
        /// Name of the file system [default: all]
        fs: Option<String>,
        /// The target [default: all]
        target: Option<Address>,
        /// Undo the changes that others have made in a target on Pulsar, skip the files that it
        /// refuses, or fill a target that has lost its contents
        #[arg(long, requires = "target")]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Compare the copies of a file system with their snapshots, by names, attributes and
    /// checksums. Exits with 1 if one differs
    Verify {
        /// Name of the file system
        fs: String,
        /// The target [default: all]
        target: Option<Address>,
        /// Send what differs. Files that the source never had move to .pulsar-receive/aside
        #[arg(long)]
        repair: bool,
        /// Overwrite files that a loss at the source may have hurt, if the target lacks the space
        /// to keep its own versions. Copy back what you need first
        #[arg(long, requires = "repair")]
        discard: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Fail over to a replica: make it writable at its last complete state, and refuse its source
    /// from now on
    Promote {
        /// Name of the file system
        fs: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make a file system a replica, which programs can only read. Its copies get its last changes
    Demote {
        /// Name of the file system
        fs: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Reverse a replication: make this file system the source, and its old source the replica
    Reverse {
        #[command(flatten)]
        orders: Orders,
        /// Undo the work of the other site, although that has taken over. A snapshot there keeps it
        #[arg(long)]
        discard: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Tell a replica that its runs have ended on purpose, so that it no longer reports them as
    /// missing. It keeps its files
    Retire {
        /// Name of the file system
        fs: String,
    },
    /// End a replication. The target keeps its files
    #[command(aliases = ["rm", "destroy", "delete"])]
    Remove {
        /// Name of the file system
        fs: String,
        /// The address of the copy
        target: Address,
    },
}

#[derive(Debug, Args)]
pub(super) struct Orders {
    /// Name of the file system
    fs: String,
    /// The directory: [USER@]HOST:/PATH, ssh://[USER@]HOST[:PORT]/PATH, or an absolute path on this
    /// node
    target: Address,
    /// The interval between two runs, or hourly, daily or weekly [default: 15m, or daily with --at]
    #[arg(long, value_name = "TIME", value_parser = interval)]
    every: Option<Duration>,
    /// Begin a run at this time: 02:30 in this machine's zone, or '02:30 Europe/Berlin'
    #[arg(long, value_name = "TIME", value_parser = super::time_of_day::parse)]
    at: Option<TimeOfDay>,
    /// The most bytes that a run sends in a second, or none
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Copy only this directory: a path from the root of the file system or below a mount, or
    /// FS:/PATH
    #[arg(long, value_name = "PATH")]
    dir: Option<std::path::PathBuf>,
    /// Leave out a path like /scratch, or all names like '*.tmp'. Repeat the option for more
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Change the copy while the data arrives. That needs less space, but a broken run leaves the
    /// copy inconsistent
    #[arg(long)]
    in_place: bool,
    /// Turn --in-place off again
    #[arg(long, conflicts_with = "in_place")]
    staged: bool,
    /// The program that replaces ssh, with its options
    #[arg(long, value_name = "COMMAND")]
    ssh: Option<String>,
    /// The path of pulsar on the other machine
    #[arg(long, value_name = "PATH")]
    remote_program: Option<String>,
    /// Return the options that you omit to their defaults. Otherwise they stay as before
    #[arg(long)]
    reset: bool,
}

fn interval(text: &str) -> Result<Duration, String> {
    super::token::time(match &*text.trim().to_ascii_lowercase() {
        "hourly" | "hour" => "1h",
        "daily" | "day" => "1d",
        "weekly" | "week" => "7d",
        _ => text,
    })
}

fn rate(text: &str) -> Result<u64, String> {
    if ["none", "off"].contains(&&*text.to_ascii_lowercase()) {
        return Ok(0);
    }
    let size = text.strip_suffix("/s").unwrap_or(text).trim();
    let Size(bytes) = size.parse()?;

    // Networks count bits in these units.
    if ["Kb", "Mb", "Gb"].iter().any(|bits| size.ends_with(bits)) {
        return Err(format!(
            "'{text}' looks like bits, but the rate counts bytes; write 12M for 100 Mbit/s"
        ));
    }
    Ok(bytes)
}

/// The path from the root that `--dir` means. A replication may have lost its directory, which the
/// snapshot of its last run still has.
fn resolve_dir(place: &DaemonChoice, fs: &str, dir: &std::path::Path) -> Outcome<String> {
    let mut snapshots = super::snapshot::list(place, fs.into(), false)?.snapshots;
    snapshots.retain(|snapshot| snapshot.held_by.is_some());
    let names = Vec::from_iter(snapshots.into_iter().map(|snapshot| snapshot.name));
    let past = Past::Snapshots(&names);
    let inner = directories::within(&place.client()?, fs, dir, Preference::Root, past)?;
    directories::as_text(&inner)
}

impl Orders {
    fn order(self, place: &DaemonChoice, start: Start, discards: bool) -> Outcome<Order> {
        let Orders {
            fs,
            target,
            every,
            at,
            rate,
            dir,
            exclude,
            in_place,
            staged: stages,
            ssh,
            remote_program: program,
            reset,
        } = self;

        let dir = dir.map(|dir| resolve_dir(place, &fs, &dir)).transpose()?;

        let target = target.to_string();
        let every_s = every.map(|every| every.as_secs());
        let options = ReplicaOptions {
            at,
            rate,
            dir,
            exclude,
            in_place,
            program,
        };

        let wish = Wish {
            target,
            every_s,
            ssh,
            options,
            reset,
            stages,
            start,
            discards,
        };
        Ok(Order::Replicate { fs, wish })
    }
}

/// The replications of one file system, or of all.
fn replicas(client: &Client, fs: Option<&str>) -> Outcome<Vec<ReplicaStatus>> {
    let answer = ask(client, Order::Status)?;
    let all = expect_answer!(answer, Answer::Transfer(TransferReport::Replicas(all)) => all);
    Ok(all
        .into_iter()
        .filter(|replica| fs.is_none_or(|fs| replica.fs == fs))
        .collect())
}

fn roles(client: &Client, fs: Option<&str>) -> Outcome<Vec<RoleStatus>> {
    let answer = ask(client, Order::Roles)?;
    let all = expect_answer!(answer, Answer::Transfer(TransferReport::Roles(roles)) => roles);
    Ok(all
        .into_iter()
        .filter(|role| fs.is_none_or(|fs| role.fs == fs))
        .collect())
}

fn describe_options(
    ReplicaOptions {
        at,
        rate,
        dir,
        exclude,
        in_place,
        program,
    }: &ReplicaOptions,
) -> Option<String> {
    let options = [
        at.as_ref().map(|at| format!("--at '{at}'")),
        rate.map(|rate| format!("--rate {}", human(rate).replace(' ', ""))),
        dir.as_ref().map(|dir| format!("--dir {dir:?}")),
        in_place.then(|| "--in-place".into()),
        program
            .as_ref()
            .map(|program| format!("--remote-program {program:?}")),
    ];
    let options = options.into_iter().flatten().chain(
        exclude
            .iter()
            .map(|pattern| format!("--exclude {pattern:?}")),
    );
    options.reduce(|all, option| format!("{all} {option}"))
}

fn describe_run(run: &RunStatus) -> String {
    let RunStatus { node, .. } = run;
    let began = format!("a run on {node} began {} ago", duration(run.running_s));
    let Some(stalled_s) = run.stalled_s else {
        return began;
    };

    let awaited = if run.waits_for_target {
        "the link or the target"
    } else {
        "the source; see 'pulsar status'"
    };
    format!(
        "{began}, and has stalled for {}: it waits for {awaited}",
        duration(stalled_s)
    )
}

fn line(replica: &ReplicaStatus) -> String {
    let ReplicaStatus {
        fs,
        target,
        node,
        health,
        ..
    } = replica;
    let date = |time: u64| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.min(TIME_MAX)))
    };
    let how = match health.state {
        ReplicaState::Whole if !replica.has_gaps && replica.is_unchecked => "unchecked, ",
        ReplicaState::Whole if !replica.has_gaps => "current ",
        _ if replica.has_gaps || health.lacking().is_some() => "incomplete ",
        _ => "",
    };
    let age = replica.as_of.map_or_else(
        || "no copy yet".into(),
        |time| format!("{how}as of {}", date(time)),
    );
    let next = match replica.next_in_s {
        _ if replica.is_stranded => "no run will come".into(),
        0 => "a run is due".into(),
        seconds => format!("next in {}", duration(seconds)),
    };
    let last = replica
        .last_bytes
        .zip(replica.last_s)
        .map(|(bytes, seconds)| format!("; last run {} in {seconds} s", human(bytes)));
    let first = format!(
        "{fs} -> {target}: {}, {age}, {next}{}; node {node}",
        health.state.name(),
        last.unwrap_or_default()
    );
    let failure = replica
        .failure
        .as_ref()
        .filter(|_| replica.failure != health.lacking())
        .map(|why| match explain_promotion(why, fs, target) {
            Some((why, advice)) => format!("FAILED: {why}\n  {advice}"),
            None => format!("FAILED: {why}"),
        });
    let is_doubtful = replica.is_unchecked && health.state == ReplicaState::Whole;
    let doubt = is_doubtful.then(|| {
        format!("no running daemon has reached the copy yet; 'pulsar replicate run {fs}' tries now")
    });
    let details = [
        describe_options(&replica.options),
        replica.run.as_ref().map(describe_run),
        doubt,
        health.lacking(),
        failure,
    ];

    details
        .into_iter()
        .flatten()
        .fold(first, |all, detail| format!("{all}\n  {detail}"))
}

fn status(client: &Client, fs: Option<&str>, as_json: bool) -> Outcome<u8> {
    let replicas = replicas(client, fs)?;
    let roles = roles(client, fs)?;
    if let Some(fs) = fs.filter(|_| replicas.is_empty() && roles.is_empty()) {
        bail!("{fs} has no replication, and is no replica; 'pulsar replicate status' lists them");
    }

    if as_json {
        json(&serde_json::json!({
            "schema_version": SCHEMA_VERSION,
            "replicas": replicas,
            "roles": roles,
        }))?;
    } else if replicas.is_empty() && roles.is_empty() {
        say!("no file system has a copy at another site; 'pulsar replicate add' orders one");
    } else {
        for RoleStatus {
            fs,
            role,
            received_s,
            is_silent,
            ..
        } in &roles
        {
            say!("{fs} is {}", describe_role(*role, *received_s));
            if *is_silent {
                say!("  SILENT: {}", advise_on_silence(fs));
            }
        }
        for replica in &replicas {
            say!("{}", line(replica));
        }
    }

    let has_bad_copy = replicas
        .iter()
        .any(|replica| !replica.health.state.is_well() || replica.failure.is_some());
    Ok(u8::from(
        has_bad_copy || roles.iter().any(|role| role.is_silent),
    ))
}

/// Runs `work` for each replication of one file system, or of all. A target that fails does not
/// keep the others from their runs.
fn run_on_targets(
    client: &Client,
    fs: Option<&str>,
    work: impl Fn(String, String) -> Outcome<u8>,
) -> Outcome<u8> {
    let replicas = replicas(client, fs)?;
    if replicas.is_empty() {
        bail!(
            "{} has no replication; 'pulsar replicate status' lists them",
            fs.unwrap_or("the cluster")
        );
    }

    let mut code = 0;
    for ReplicaStatus { fs, target, .. } in replicas {
        match work(fs, target) {
            Ok(result) => code = code.max(result),
            Err(failure) => {
                tell!("pulsar: {failure}");
                code = failure.code;
            }
        }
    }

    Ok(code)
}

fn tell(client: &Client, order: Order) -> Outcome<u8> {
    say!("{}", ask_text(client, order)?);
    Ok(0)
}

/// Gives an order that can overwrite files, or stop programs.
fn tell_with_consent(client: &Client, order: Order, consent: Consent) -> Outcome<u8> {
    consent.obtain(&preview::of_order(client, &order)?)?;
    tell(client, order)
}

fn verify(client: &Client, fs: String, target: String) -> Outcome<u8> {
    let name = format!("{fs} -> {target}");
    let answer = ask(client, Order::Verify { fs, target })?;
    let flaws = expect_answer!(answer, Answer::Transfer(TransferReport::Verified(flaws)) => flaws);
    match flaws.differences {
        0 if flaws.is_whole() => say!("{name}: the copy equals its snapshot"),
        0 => say!("{name}: the copy lacks only what its target refuses, or its source cannot read"),
        1 => say!("{name}: 1 file differs; --repair sends it"),
        count => say!("{name}: {count} files differ; --repair sends them"),
    }

    for line in &super::receive::flaw_lines(&flaws) {
        say!("  {line}");
    }
    if flaws.differences > 0 {
        say!("If this site has lost data, copy the intact files back before you use --repair.");
    }
    Ok((!flaws.is_whole()).into())
}

pub(super) fn run(place: &DaemonChoice, command: ReplicateCommand) -> Outcome<u8> {
    let client = place.client()?;
    let order = match command {
        ReplicateCommand::Status { fs, format } => {
            return status(&client, fs.as_deref(), format.json);
        }
        ReplicateCommand::Run {
            fs: Some(fs),
            target: Some(target),
            force,
            consent,
        } => {
            let order = Order::Run {
                fs,
                target: target.to_string(),
                force,
            };
            if force {
                return tell_with_consent(&client, order, consent);
            }
            order
        }
        ReplicateCommand::Run { fs, .. } => {
            return run_on_targets(&client, fs.as_deref(), |fs, target| {
                tell(
                    &client,
                    Order::Run {
                        fs,
                        target,
                        force: false,
                    },
                )
            });
        }
        ReplicateCommand::Verify {
            fs,
            target,
            repair,
            discard,
            consent,
        } => {
            let work = |fs, target| {
                if repair {
                    let order = Order::Repair {
                        fs,
                        target,
                        discards: discard,
                    };
                    tell_with_consent(&client, order, consent)
                } else {
                    verify(&client, fs, target)
                }
            };
            return target.map_or_else(
                || run_on_targets(&client, Some(&fs), work),
                |target| work(fs.clone(), target.to_string()),
            );
        }
        ReplicateCommand::Add {
            orders,
            adopt: false,
            ..
        } => orders.order(place, Start::Plain, false)?,
        ReplicateCommand::Add {
            orders,
            discard,
            consent,
            ..
        } => {
            let order = orders.order(place, Start::Adopt, discard)?;
            return tell_with_consent(&client, order, consent);
        }
        ReplicateCommand::Reverse {
            orders,
            discard,
            consent,
        } => {
            let order = orders.order(place, Start::Reverse, discard)?;
            return tell_with_consent(&client, order, consent);
        }
        ReplicateCommand::Promote { fs, consent } => {
            say!("{}", role::promote(place, &fs, consent)?);
            return Ok(0);
        }
        ReplicateCommand::Demote { fs, consent } => {
            return tell_with_consent(&client, Order::Demote { fs }, consent);
        }
        ReplicateCommand::Retire { fs } => Order::Role {
            fs,
            order: RoleOrder::Retire,
        },
        ReplicateCommand::Remove { fs, target } => Order::Remove {
            fs,
            target: target.to_string(),
        },
    };
    tell(&client, order)
}
