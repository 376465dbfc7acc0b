//! `pulsar share`, and the link of a file server's helper to its daemon.

use super::cluster::CHANGE;
use super::ha::{ask_with, carry_out};
use super::{DaemonChoice, Format, directories};
use crate::show::{json, table};
use clap::{ArgGroup, Args, Subcommand};
use daemon::control::Request;
use daemon::control::client::Client;
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use md4::{Digest, Md4};
use reports::answer::Answer;
use reports::status::{SCHEMA_VERSION, ServiceState, ServiceStatus, ShareStatus};
use serde_json::Value;
use services::Name;
use services::admin::{NewShare, Order};
use services::shell::ShareRequest;
use services::spec::{Account, Address, Network, Protocol, UserName, share_name};
use std::ffi::OsString;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};

/// More than any password.
const LINE_BYTES_MAX: u64 = 1024;

#[derive(Debug, Subcommand)]
pub(super) enum ShareCommand {
    /// Share a directory, and wait until it is served
    ///
    /// Each address is a service, which runs NFS-Ganesha or Samba on one node at a time. The nodes
    /// need that server's packages, and 'pulsar allow --add root'.
    Add(AddArgs),
    /// List the shares, and whether they are served
    #[command(alias = "ls")]
    List(Format),
    /// End a share, and disconnect its clients. Its files stay
    Remove {
        /// Name of the share
        #[arg(value_parser = known_name)]
        name: Name,
    },
    /// Set a user's password for all SMB shares
    ///
    /// It asks twice on a terminal, and otherwise reads one line from standard input.
    Passwd {
        /// A user who exists on each node, with the same id
        user: UserName,
        /// Delete the password, so that the user can no longer log in
        #[arg(long)]
        delete: bool,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("protocol").required(true)))]
pub(super) struct AddArgs {
    /// The directory, as a path below a mount or as FS:/PATH. The share follows it through a rename
    dir: PathBuf,
    /// Serve NFS 4 to these networks or machines, such as 10.0.0.0/24,10.0.1.7
    #[arg(
        long,
        value_name = "NETWORKS",
        value_delimiter = ',',
        group = "protocol"
    )]
    nfs: Vec<Network>,
    /// Serve SMB to the users of 'pulsar share passwd'
    #[arg(long, group = "protocol")]
    smb: bool,
    /// An address that no machine has; it moves with the server. Shares on one address need the
    /// same protocol and file system, and with NFS the same clients and rights
    #[arg(long, value_name = "ADDR[%IFACE]")]
    ip: Address,
    /// The name that clients use [default: that of the directory]
    #[arg(long, value_parser = share_name)]
    name: Option<Name>,
    /// Let clients change nothing
    #[arg(long)]
    read_only: bool,
    /// Let a client's root keep its rights [default: NFS treats it as nobody, and SMB refuses it]
    #[arg(long)]
    allow_root: bool,
    /// The nodes that may run the server of a new address, the preferred ones first: names or
    /// labels, such as n1,n2 or rack=a [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    on: Vec<String>,
}

/// People also try the directory or the address of a share.
fn known_name(text: &str) -> Result<Name, &'static str> {
    let advice = "give the name of the share, which 'pulsar share list' shows";
    text.parse().map_err(|_| advice)
}

pub(super) fn run(place: &DaemonChoice, command: ShareCommand) -> Outcome<u8> {
    let order = match command {
        ShareCommand::Add(args) => args.order(place)?,
        ShareCommand::List(Format { json }) => return list(place, json).map(|()| 0),
        ShareCommand::Remove { name } => Order::RemoveShare(name),
        ShareCommand::Passwd { user, delete: true } => Order::SetAccount(user, None),
        ShareCommand::Passwd { user, .. } => {
            let account = read_account(&user)?;
            Order::SetAccount(user, Some(account))
        }
    };
    carry_out(place, order)
}

impl AddArgs {
    fn order(self, place: &DaemonChoice) -> Outcome<Order> {
        let directory = directories::find(&place.client()?, &self.dir)?;
        let own_name = || {
            let last = directory.path.names().last();
            share_name(&String::from_utf8_lossy(
                last.unwrap_or(directory.fs.as_bytes()),
            ))
        };
        let name = self.name.map_or_else(own_name, Ok);

        Ok(Order::AddShare(Box::new(NewShare {
            name: name.map_err(|why| Failure::new(why).code(EXIT_USAGE))?,
            fs: directory.fs,
            directory: directory.id,
            address: self.ip,
            protocol: if self.smb {
                Protocol::Smb
            } else {
                Protocol::Nfs
            },
            clients: self.nfs,
            read_only: self.read_only,
            allow_root: self.allow_root,
            on: self.on.iter().map(|node| node.trim().into()).collect(),
        })))
    }
}

fn read_account(user: &UserName) -> Outcome<Account> {
    let found = nix::unistd::User::from_name(&user.to_string());
    let Some(found) = found.context(|| format!("cannot look up user {user}"))? else {
        bail!("this machine has no user {user}; create it on each node, with the same id");
    };

    let password = read_password(user)?;
    if password.is_empty() {
        bail!("the password is empty; nothing was changed");
    }
    let utf16 = Vec::from_iter(password.encode_utf16().flat_map(u16::to_le_bytes));
    Ok(Account {
        uid: found.uid.as_raw(),
        nt_hash: Md4::digest(utf16).into(),
    })
}

fn read_password(user: &UserName) -> Outcome<String> {
    let what = || format!("cannot read the password of {user}");
    if io::stdin().is_terminal() {
        let first = rpassword::prompt_password(format!("New password of {user}: "));
        let first = first.context(what)?;
        if rpassword::prompt_password("Repeat it: ").context(what)? != first {
            bail!("the two passwords differ; nothing was changed");
        }
        return Ok(first);
    }

    let mut line = String::new();
    let mut input = io::stdin().lock().take(LINE_BYTES_MAX);
    input.read_line(&mut line).context(what)?;
    if input.limit() == 0 {
        bail!("the password must be shorter than {LINE_BYTES_MAX} bytes; nothing was changed");
    }
    Ok(line.trim_end_matches(['\r', '\n']).into())
}

fn state(service: &ServiceStatus, share: &ShareStatus) -> String {
    match service.state {
        ServiceState::Running if share.is_served => "serving".into(),
        ServiceState::Running if share.fault.is_some() => "not served".into(),
        ServiceState::Running => ServiceState::Starting.to_string(),
        other => other.to_string(),
    }
}

fn list(place: &DaemonChoice, as_json: bool) -> Outcome<()> {
    let answer = ask_with(place, Order::Status(None), drop)?;
    let services = expect_answer!(answer, Answer::Services { items } => items);
    let mut shares = Vec::new();
    for service in &services {
        shares.extend(service.shares.iter().map(|share| (service, share)));
    }

    if as_json {
        let items = Vec::from_iter(shares.iter().map(|(service, share)| item(service, share)));
        return json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "items": items }));
    }
    if shares.is_empty() {
        say!("no shares; 'pulsar share add' makes one");
        return Ok(());
    }

    table(
        &[
            "NAME",
            "ADDRESS",
            "DIRECTORY",
            "CLIENTS",
            "STATE",
            "NODE",
            "SERVICE",
        ],
        shares.iter().map(|(service, share)| row(service, share)),
    );
    Ok(())
}

fn item(service: &ServiceStatus, share: &ShareStatus) -> Value {
    let mut item = serde_json::json!(share);
    item["state"] = state(service, share).into();
    item["node"] = service.node.clone().into();
    item["service"] = service.name.clone().into();
    item
}

fn row(service: &ServiceStatus, share: &ShareStatus) -> Vec<String> {
    let directory = match (&share.fs, &share.path) {
        (Some(fs), Some(path)) => format!("{fs}:{path}"),
        _ => "-".into(),
    };
    let mut clients = match share.protocol {
        Protocol::Nfs => share.clients.join(","),
        Protocol::Smb => "users".into(),
    };
    for (is_set, note) in [(share.read_only, " (ro)"), (share.allow_root, " (root)")] {
        if is_set {
            clients.push_str(note);
        }
    }

    vec![
        share.name.clone(),
        share.address.clone(),
        directory,
        clients,
        state(service, share),
        service.node.clone().unwrap_or_else(|| "-".into()),
        service.name.clone(),
    ]
}

/// Runs the helper that starts, reloads or checks a file server.
pub(super) fn run_helper(args: &[OsString]) -> io::Result<()> {
    let args = Vec::from_iter(args.iter().filter_map(|arg| arg.to_str()));
    services::shell::share_helper(&args, ask_daemon)
}

fn ask_daemon(control: &Path, request: ShareRequest) -> Outcome<String> {
    let request = match request {
        ShareRequest::Plan(name) => Request::Services(Order::PlanServer(name)),
        ShareRequest::Border(order) => Request::Borders(order),
    };
    let answer = Client::new(control).call(request, CHANGE)?;
    expect_answer!(answer, Answer::Done { text } => Ok(text))
}
