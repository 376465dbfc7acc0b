//! `pulsar replicate`: keeps copies of file systems at other sites.

use super::send::{ask, ask_text};
use super::{Format, Place};
use crate::show::json;
use clap::Subcommand;
use daemon::control::client::Client;
use daemon::transfer::{Address, Order};
use node::failure::{Outcome, bail};
use node::report::answer::Answer;
use node::report::size::{duration, human};
use node::report::status::SCHEMA_VERSION;
use node::report::transfer::{ReplicaStatus, TransferReport};
use std::time::{Duration, UNIX_EPOCH};

/// The last second that has a date with four digits.
const TIME_MAX: u64 = 253_402_300_799;

#[derive(Debug, Subcommand)]
pub(super) enum ReplicateCommand {
    /// Copy a file system to a directory regularly, from this node; or change such an order
    Add {
        /// Name of the file system
        fs: String,
        /// An empty directory: ssh://[USER@]HOST[:PORT]/PATH, or an absolute path on this node
        target: Address,
        /// The interval between two runs [default: as before, or 15m]
        #[arg(long, value_name = "TIME", value_parser = super::token::time)]
        every: Option<Duration>,
        /// The program that replaces ssh, with its options [default: as before]
        #[arg(long, value_name = "COMMAND")]
        ssh: Option<String>,
    },
    /// Show how old each copy is, and why runs fail. Exits with 1 if one fails
    Status(Format),
    /// Bring the copies of a file system up to date now
    Run {
        /// Name of the file system
        fs: String,
        /// The target [default: all]
        target: Option<Address>,
        /// Undo the changes that others have made in a target on Pulsar, skip the files that it refuses, or fill a target that has lost its contents
        #[arg(long, requires = "target")]
        force: bool,
    },
    /// End a replication. The target keeps its files
    Remove {
        /// Name of the file system
        fs: String,
        /// The target
        target: Address,
    },
}

fn replicas(client: &Client) -> Outcome<Vec<ReplicaStatus>> {
    expect_answer!(ask(client, Order::Status)?, Answer::Transfer(TransferReport::Replicas(replicas)) => Ok(replicas))
}

fn line(replica: &ReplicaStatus) -> String {
    let ReplicaStatus { fs, target, node, .. } = replica;
    let date = |time: u64| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time.min(TIME_MAX)));
    let how = if replica.has_gaps { "incomplete" } else { "current" };
    let state = replica.as_of.map_or_else(|| "no copy yet".into(), |time| format!("{how} as of {}", date(time)));
    let next = match replica.next_in_s {
        0 => "a run is due".into(),
        seconds => format!("next in {}", duration(seconds)),
    };
    let last =
        replica.last_bytes.zip(replica.last_s).map(|(bytes, seconds)| format!("; last run {} in {seconds} s", human(bytes)));
    let failure = replica.failure.as_ref().map(|why| format!("\n  FAILED: {why}"));
    format!("{fs} -> {target}: {state}, {next}{}; node {node}{}", last.unwrap_or_default(), failure.unwrap_or_default())
}

fn status(client: &Client, as_json: bool) -> Outcome<u8> {
    let replicas = replicas(client)?;
    if as_json {
        json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "replicas": replicas }))?;
    } else if replicas.is_empty() {
        say!("no file system has a copy at another site; 'pulsar replicate add' orders one");
    } else {
        replicas.iter().for_each(|replica| say!("{}", line(replica)));
    }
    Ok(replicas.iter().any(|replica| replica.failure.is_some()).into())
}

/// A target that fails does not keep the others from their runs.
fn run_all(client: &Client, fs: &str) -> Outcome<u8> {
    let (own, mut code) = (Vec::from_iter(replicas(client)?.into_iter().filter(|replica| replica.fs == fs)), 0);
    if own.is_empty() {
        bail!("{fs} has no replication; 'pulsar replicate status' lists them");
    }
    for ReplicaStatus { fs, target, .. } in own {
        match ask_text(client, Order::Run { fs, target, force: false }) {
            Ok(text) => say!("{text}"),
            Err(failure) => {
                eprintln!("pulsar: {failure}");
                code = failure.code;
            }
        }
    }
    Ok(code)
}

pub(super) fn run(place: &Place, command: ReplicateCommand) -> Outcome<u8> {
    let client = place.client()?;
    let order = match command {
        ReplicateCommand::Status(Format { json }) => return status(&client, json),
        ReplicateCommand::Run { fs, target: None, .. } => return run_all(&client, &fs),
        ReplicateCommand::Run { fs, target: Some(target), force } => Order::Run { fs, target: target.to_string(), force },
        ReplicateCommand::Add { fs, target, every, ssh } => {
            Order::Add { fs, target: target.to_string(), every_s: every.map(|every| every.as_secs()), ssh }
        }
        ReplicateCommand::Remove { fs, target } => Order::Remove { fs, target: target.to_string() },
    };
    say!("{}", ask_text(&client, order)?);
    Ok(0)
}
