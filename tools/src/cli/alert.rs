//! `pulsar alert`: adds, lists, removes and tests the destinations of the alerts, and mutes alerts.

use super::cluster::unexpected;
use super::{DaemonChoice, Format, token};
use crate::show::terminal::Stream;
use crate::show::{json, table};
use clap::{Args, Subcommand, ValueEnum};
use daemon::control::Request;
use failure::{Context, Failure, Outcome};
use reports::alerts::{
    AlertList, AlertOrder, Destination, DestinationKind, ListedMute, MutePattern, TestDelivery,
};
use reports::answer::Answer;
use reports::size::duration;
use std::io::{BufRead, IsTerminal, Read};
use std::time::Duration;

/// A test waits for the slowest destination of the slowest node.
const ORDER_TIME_MAX: Duration = Duration::from_secs(60);
/// How much input may hold an address.
const INPUT_BYTES_MAX: u64 = 1 << 16;

#[derive(Debug, Subcommand)]
pub(super) enum AlertCommand {
    /// Send the problems of the whole cluster to a mail address or a webhook
    ///
    /// A message comes when a problem begins, each day while it lasts, and when it ends. Mail needs
    /// sendmail on the nodes, and a URL needs curl.
    Add(AddArgs),
    /// List the destinations and the mutes
    #[command(alias = "ls")]
    List(Format),
    /// Send no more alerts to a destination
    #[command(alias = "rm")]
    Remove {
        /// Its ID from 'pulsar alert list', or its address
        #[arg(value_name = "ID")]
        which: String,
    },
    /// Let each node send a test message to each destination. Exit code 1 if any of them fails
    Test,
    /// Send no alerts about a problem that is intended. The status and the hooks still report it
    Mute(MuteArgs),
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// mailto:ADDRESS or a URL. With -, it is read from standard input, so that a secret URL stays
    /// out of the shell's history and the list of processes
    address: String,
    /// What a webhook takes [default: json for a URL of Slack, otherwise text]
    #[arg(long, ignore_case = true, conflicts_with = "ping")]
    format: Option<WebhookFormat>,
    /// Send no alerts to this URL, but request it every few minutes while the cluster has a quorum.
    /// An outside service then notices a cluster that is wholly dead
    #[arg(long)]
    ping: bool,
    /// Let the alerts name files, as 'pulsar status' does for root
    #[arg(long, conflicts_with = "ping")]
    with_names: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum WebhookFormat {
    /// Plain text with a title, as for ntfy
    Text,
    /// An object with the key "text", as for Slack
    Json,
}

#[derive(Debug, Args)]
pub(super) struct MuteArgs {
    /// The problem's code, such as fs_filling, or 'all'
    code: String,
    /// Its node, disk, file system, service or volume, or a quota's path from the root of its file
    /// system [default: any]
    name: Option<String>,
    /// End the mute after this time, such as 2h or 30d [default: never]
    #[arg(long = "for", value_name = "TIME", value_parser = token::time)]
    time: Option<Duration>,
    /// End the mute now
    #[arg(long, conflicts_with = "time")]
    cancel: bool,
}

fn read_address() -> Outcome<String> {
    if std::io::stdin().is_terminal() {
        eprint!("Paste the address: ");
    }
    let mut line = String::new();
    let mut input = std::io::stdin().lock().take(INPUT_BYTES_MAX);
    let read = input.read_line(&mut line);
    read.context(|| "cannot read the address from standard input".into())?;
    Ok(line)
}

impl AddArgs {
    fn order(self) -> Outcome<AlertOrder> {
        let mut destination = match self.address.as_str() {
            "-" => Destination::typed(&read_address()?),
            address => Destination::typed(address),
        };
        destination.with_names = self.with_names;
        destination.kind = match self.format {
            Some(WebhookFormat::Text) => DestinationKind::Text,
            Some(WebhookFormat::Json) => DestinationKind::Json,
            None if self.ping => DestinationKind::Ping,
            None => destination.kind,
        };
        destination.check().map_err(Failure::new)?;
        Ok(AlertOrder::Add(destination))
    }
}

impl MuteArgs {
    fn order(self) -> AlertOrder {
        let pattern = MutePattern {
            code: self.code.trim_matches(['[', ']']).to_ascii_lowercase(),
            name: self.name,
        };
        if self.cancel {
            return AlertOrder::Unmute(pattern);
        }
        let for_s = self.time.map(|time| time.as_secs());
        AlertOrder::Mute { pattern, for_s }
    }
}

pub(super) fn run(place: &DaemonChoice, command: AlertCommand) -> Outcome<u8> {
    let as_json = matches!(command, AlertCommand::List(Format { json: true }));
    let order = match command {
        AlertCommand::Add(args) => args.order()?,
        AlertCommand::List(_) => AlertOrder::List,
        AlertCommand::Remove { which } => AlertOrder::Remove(which),
        AlertCommand::Test => AlertOrder::Test,
        AlertCommand::Mute(args) => args.order(),
    };

    let call = |order| place.client()?.call(Request::Alerts(order), ORDER_TIME_MAX);
    match call(order)? {
        Answer::Done { text } => Stream::Output.print(&text),
        Answer::Alerts(list) if as_json => json(&list)?,
        Answer::Alerts(list) => print_list(list),
        Answer::AlertTest { items } => {
            let exit_code = print_test(&items);
            // A test passes any mute, so alone it would hide one that somebody has forgotten.
            if let Answer::Alerts(list) = call(AlertOrder::List)? {
                print_mutes(&list.mutes);
            }
            return Ok(exit_code);
        }
        other => return Err(unexpected(&other)),
    }
    Ok(0)
}

fn print_list(list: AlertList) {
    if list.items.is_empty() {
        say!("the cluster sends no alerts; see 'pulsar alert add --help'");
    } else {
        let mut rows = Vec::new();
        for item in list.items {
            let to = item.destination;
            let names = if to.with_names { ", with names" } else { "" };
            rows.push(vec![item.id, format!("{}{names}", to.kind), to.address]);
        }
        table(&["ID", "KIND", "ADDRESS"], rows);
    }
    print_mutes(&list.mutes);
}

fn print_mutes(mutes: &[ListedMute]) {
    for mute in mutes {
        let end = mute
            .left_s
            .map(|left_s| format!(", for another {}", duration(left_s)));
        say!("muted: {}{}", mute.pattern, end.unwrap_or_default());
    }
}

/// Returns the exit code.
fn print_test(items: &[TestDelivery]) -> u8 {
    for TestDelivery {
        node,
        id,
        kind,
        error,
    } in items
    {
        let result = match (error, kind) {
            (Some(why), _) => format!("FAILED: {why}"),
            (None, DestinationKind::Mail) => "handed to sendmail; check that it arrives".into(),
            (None, _) => "delivered".into(),
        };
        Stream::Output.print(&format!("{node} to {kind} {id}: {result}"));
    }
    u8::from(items.iter().any(|item| item.error.is_some()))
}
