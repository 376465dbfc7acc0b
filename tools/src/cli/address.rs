//! `pulsar address`: moves this node to a new address, and tells it those of its peers.
//!
//! Invariants:
//! - The command needs no majority, because the first node runs it before the others.
//! - The same line suits each node, and can run again.

use super::{DaemonChoice, cluster, leave, restart, start};
use crate::unit;
use clap::Args;
use daemon::address::{self, has_address};
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer, QUICK};
use daemon::settings::{self, PORT, Settings};
use failure::{Context, EXIT_USAGE, Failure, Outcome};
use reports::answer::Answer;
use reports::status::Status;
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

/// How long the command waits for the cluster before it reports that nodes are missing.
const ENTRY_TIME_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct AddressArgs {
    /// The new host name or address of this node, or of the node with that name. Without :port, the
    /// node keeps its port
    #[arg(value_name = "[NODE=]ADDR", required = true)]
    addresses: Vec<String>,
    /// Do not ask before stopping a daemon that is cut off. The command asks only on a terminal
    #[arg(long)]
    yes: bool,
}

/// The new addresses as the user has written them, by the names of their nodes.
type Moves<'a> = BTreeMap<&'a str, &'a str>;

/// What a running daemon needs to listen on the new address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    Nothing,
    Restart,
    /// A daemon hands its mounts over only while it is in its cluster.
    Stop,
}

pub(super) fn run(place: &DaemonChoice, args: &AddressArgs) -> Outcome<u8> {
    let client = place.client()?;
    let file = place.config_file();
    let settings = Settings::load(&file)?;
    daemon::clones::check(&settings.state_dir)?;
    let mut moves = parse(&args.addresses, &settings.name)?;
    let own = moves.remove(&*settings.name);
    let listen = own_address(own, &settings)?;

    let switch = match client.try_call(Request::Ping, QUICK) {
        Err(NoAnswer::NotRunning(..) | NoAnswer::Starting) => Switch::Nothing,
        _ => plan(&client, &moves, listen, args.yes)?,
    };
    if own.is_some() {
        settings::set_listen(&file, listen)?;
    }

    // A stop that reports a loss must not leave the node down.
    let mut stopped = Ok(0);
    match switch {
        Switch::Nothing => {}
        Switch::Restart => {
            restart::replace_daemon(place, &client)?;
        }
        Switch::Stop => {
            stopped = cluster::stop(place, false, super::consent::Consent { yes: true })
        }
    }
    unit::start(&file, place.in_netns.as_deref(), false)?;
    if daemon_address(&client)? != listen.to_string() {
        stopped?;
        return Err(Failure::new(
            "pulsard was just starting at its old address; run this command again",
        ));
    }

    say!(
        "pulsard runs, and node {} listens on {listen}",
        settings.name
    );
    for request in peer_requests(&moves, &status(&client)?, listen)? {
        client.call(request, QUICK)?;
    }
    if switch == Switch::Restart && moves.is_empty() {
        client.call(Request::Resumed, restart::RESUME_TIME_MAX)?;
    }
    if report_entry(&client, &settings)? {
        start::wait_for_mounts(place, &settings);
    }
    stopped
}

fn usage(text: String) -> Failure {
    Failure::new(text).code(EXIT_USAGE)
}

fn parse<'a>(words: &'a [String], own_name: &'a str) -> Outcome<Moves<'a>> {
    let mut moves = Moves::new();
    for word in words {
        let (name, text) = word.split_once('=').unwrap_or((own_name, word));
        resolve(name, text, PORT)?;
        if moves.insert(name, text).is_some() {
            return Err(usage(format!(
                "node {name} gets two addresses; write NODE=ADDR once for each node"
            )));
        }
    }
    Ok(moves)
}

fn resolve(name: &str, text: &str, port: u16) -> Outcome<SocketAddr> {
    let refuse = |why: &str| usage(format!("{name}={text}: {why}"));
    let address = address::resolve(text, port).map_err(|why| refuse(&why))?;
    if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
        return Err(refuse(
            "give the address at which the other nodes reach that machine",
        ));
    }
    Ok(address)
}

/// The address on which this node will listen. The machine must have it.
fn own_address(new: Option<&str>, settings: &Settings) -> Outcome<SocketAddr> {
    let name = &settings.name;
    let listen = match new {
        Some(text) => resolve(name, text, address::port_of(&settings.listen, PORT))?,
        None => settings.address()?,
    };
    let ip = listen.ip();
    if !has_address(ip) {
        return Err(usage(format!(
            "this machine does not have the address {ip}; write {name}=ADDR with one that 'ip \
             address' lists"
        )));
    }
    if ip.is_loopback() && settings.address().is_ok_and(|old| !old.ip().is_loopback()) {
        return Err(usage(format!(
            "other machines cannot reach {ip}; choose another one that 'ip address' lists"
        )));
    }
    Ok(listen)
}

/// Checks the line against a running daemon, before anything changes.
fn plan(client: &Client, moves: &Moves, listen: SocketAddr, yes: bool) -> Outcome<Switch> {
    let old = daemon_address(client)?;
    let status = status(client)?;
    peer_requests(moves, &status, listen)?;
    if old == listen.to_string() {
        return Ok(Switch::Nothing);
    }

    let what = || format!("nothing was changed, because pulsard could not listen on {listen}");
    TcpListener::bind(listen).context(what)?;
    UdpSocket::bind(listen).context(what)?;

    let has_old = old
        .parse()
        .is_ok_and(|old: SocketAddr| has_address(old.ip()));
    if status.current && has_old {
        return Ok(Switch::Restart);
    }
    if !status.mounts.is_empty() && !yes && std::io::stdin().is_terminal() {
        leave::confirm(&format!(
            "This node is cut off, so pulsard must stop. Its programs lose their open files and \
             their unwritten data. To avoid that, first let the nodes reach each other at their \
             old addresses again (here {old})."
        ))?;
    }
    Ok(Switch::Stop)
}

/// The requests that tell a daemon where its peers are.
fn peer_requests(moves: &Moves, status: &Status, listen: SocketAddr) -> Outcome<Vec<Request>> {
    let mut requests = Vec::new();
    // A node that has lost its Raft state knows no names. It finds its peers when they call.
    if status.nodes.is_empty() {
        return Ok(requests);
    }

    let mut owners = BTreeMap::from([(listen, &*status.node)]);
    for (name, text) in moves {
        let Some(node) = status.nodes.iter().find(|node| node.name == *name) else {
            return Err(usage(format!(
                "this node knows no node {name:?}; 'pulsar node list' shows the names"
            )));
        };
        let address = resolve(name, text, address::port_of(&node.addr, PORT))?;
        if address.is_ipv4() != listen.is_ipv4() {
            return Err(usage(format!(
                "this node cannot reach {address} from {listen}; use IPv4 on all nodes, or IPv6"
            )));
        }
        if let Some(other) = owners.insert(address, name) {
            return Err(usage(format!(
                "{other} and {name} would both be at {address}; give each its own address"
            )));
        }
        requests.push(Request::LookFor {
            node: node.id,
            address: address.to_string(),
        });
    }
    Ok(requests)
}

fn daemon_address(client: &Client) -> Outcome<String> {
    let answer = client.call(Request::Address, cluster::CHANGE)?;
    Ok(expect_answer!(answer, Answer::Done { text } => text))
}

fn status(client: &Client) -> Outcome<Status> {
    let answer = client.call(Request::Status, cluster::CHANGE)?;
    Ok(expect_answer!(answer, Answer::Status(status) => *status))
}

/// Prints and returns whether the node has found its cluster.
#[expect(clippy::disallowed_methods, reason = "the limit is in real time")]
fn report_entry(client: &Client, settings: &Settings) -> Outcome<bool> {
    let began = std::time::Instant::now();
    while began.elapsed() < ENTRY_TIME_MAX {
        if status(client).is_ok_and(|status| status.current) {
            say!("the node is in its cluster");
            return Ok(true);
        }
        daemon::clones::check(&settings.state_dir)?;
        std::thread::sleep(POLL);
    }
    say!(
        "the node still waits for its cluster. If other nodes have moved too, run 'pulsar address' \
         on each, with NODE=ADDR for all of them"
    );
    Ok(false)
}
