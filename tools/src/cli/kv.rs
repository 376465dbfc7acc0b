//! `pulsar kv`.

use super::DaemonChoice;
use super::ha::{self, ask_with};
use super::leave::confirm_deletion;
use super::passwords::PasswordArgs;
use crate::show::table;
use clap::{Args, Subcommand};
use core::net::SocketAddr;
use failure::{Context, Failure, Outcome};
use reports::answer::Answer;
use reports::size::{Size, human};
use reports::status::{PartitionStatus, ServiceState, ServiceStatus};
use services::Name;
use services::admin::Order;
use services::spec::{self, Kind, Spec, StoreSpec};
use std::io::Write;

/// A call that waits says so once a second. A fail-over takes fewer seconds than this.
const SILENT_WAITS: u64 = 10;

#[derive(Debug, Subcommand)]
pub(super) enum KvCommand {
    /// Add a store, and wait until each node that allows the user nobody serves it
    Add(AddArgs),
    /// Show the stores, their owners and their sizes
    #[command(visible_alias = "list", alias = "ls")]
    Status {
        /// Show only this store, with each partition
        name: Option<Name>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print all keys as commands for 'redis-cli --pipe'. Each partition shows one moment
    Export {
        /// Name of the store
        name: Name,
    },
    /// Delete a store with all its keys
    Remove {
        /// Name of the store
        name: Name,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// Name of the new store
    name: Name,
    /// The port on every node. Any other host than the default 127.0.0.1 needs a password
    #[arg(long, value_name = "[HOST:]PORT", value_parser = spec::listen)]
    listen: SocketAddr,
    /// The number of parts, each with an owner of its own. It never changes. With several, the keys
    /// of one command need one {tag}
    #[arg(long, value_name = "N", default_value_t = 1)]
    partitions: u16,
    /// The memory at which the store refuses to grow
    #[arg(long, value_name = "SIZE", default_value = "256M")]
    max_memory: Size,
    #[command(flatten)]
    password: PasswordArgs,
    /// The nodes that may own partitions, the preferred ones first: names or labels, such as n1,n2
    /// or rack=a [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    on: Vec<String>,
}

impl AddArgs {
    fn order(self) -> Outcome<Order> {
        let AddArgs {
            name,
            listen,
            partitions,
            max_memory: Size(max_memory),
            password: password_args,
            on,
        } = self;
        let refuse = |why: String| Failure::new(format!("store {name}: {why}"));
        let password = password_args.hash(&name).map_err(refuse)?;
        let store = StoreSpec {
            partitions,
            max_memory,
            ..StoreSpec::default()
        };
        let on = on.iter().map(|selector| selector.trim().into()).collect();
        let spec = Spec {
            store: Some(store),
            listen: Some(listen),
            password,
            on,
            ..Spec::default()
        };
        let spec = spec.complete().map_err(|mistake| refuse(mistake.text))?;
        password_args.require_choice(&name, &spec)?;
        Ok(Order::Add(name, spec.into()))
    }
}

pub(super) fn run(place: &DaemonChoice, command: KvCommand) -> Outcome<u8> {
    match command {
        KvCommand::Add(args) => ha::carry_out(place, args.order()?),
        KvCommand::Status { name, json } => ha::status(place, Kind::Store, name, json, show),
        KvCommand::Export { name } => print_output(place, Order::Export(name)),
        KvCommand::Remove { name, yes } => delete(place, Kind::Store, name, yes),
    }
}

pub(super) fn delete(
    place: &DaemonChoice,
    kind: Kind,
    name: Name,
    is_confirmed: bool,
) -> Outcome<u8> {
    if !is_confirmed {
        ha::items(place, kind, Some(&name))?;
        confirm_deletion(&kind.to_string(), name.as_str())?;
    }
    ha::carry_out(place, Order::Delete(kind, name))
}

/// Carries out a command whose output may be binary.
pub(super) fn print_output(place: &DaemonChoice, order: Order) -> Outcome<u8> {
    let mut out = std::io::stdout().lock();
    let mut written = Ok(());
    let mut waits = 0;
    ask_with(place, order, |answer| match answer {
        Answer::Output { bytes } if written.is_ok() => {
            written = out.write_all(&Vec::from_iter(bytes.chars().map(|byte| byte as u8)));
        }
        Answer::Progress { text, total: 0, .. } => {
            waits += 1;
            if waits == SILENT_WAITS {
                tell!("{text}; 'pulsar status' may say why");
            }
        }
        _ => {}
    })?;

    written
        .and_then(|()| out.flush())
        .context(|| "cannot write the output".into())
        .map(|()| 0)
}

fn show(items: &[ServiceStatus], is_one: bool) {
    let figures = |parts: &[PartitionStatus]| {
        let sum = |figure: fn(&PartitionStatus) -> u64| parts.iter().map(figure).sum::<u64>();
        let mut nodes =
            Vec::from_iter(parts.iter().map(|part| part.node.as_deref().unwrap_or("-")));
        nodes.sort_unstable();
        nodes.dedup();

        let memory = format!(
            "{} of {}",
            human(sum(|part| part.bytes)),
            human(sum(|part| part.max_bytes))
        );

        // Only an owner that serves knows its figures.
        let known = |figure| {
            if parts.iter().all(|part| part.state == ServiceState::Running) {
                figure
            } else {
                "-".into()
            }
        };
        [
            nodes.join(","),
            known(sum(|part| part.keys).to_string()),
            known(memory),
        ]
    };

    let mut rows = Vec::new();
    for ServiceStatus {
        name,
        state,
        listen,
        reason,
        partitions,
        ..
    } in items
    {
        let [owners, keys, memory] = figures(partitions);
        rows.push(vec![
            name.clone(),
            state.to_string(),
            owners,
            keys,
            memory,
            listen.clone().unwrap_or_default(),
            reason.clone(),
        ]);

        for (index, part) in partitions
            .iter()
            .enumerate()
            .filter(|_| is_one && partitions.len() > 1)
        {
            let [owner, keys, memory] = figures(std::slice::from_ref(part));
            rows.push(vec![
                format!("  partition {index}"),
                part.state.to_string(),
                owner,
                keys,
                memory,
            ]);
        }
    }

    table(
        &[
            "NAME", "STATE", "OWNERS", "KEYS", "MEMORY", "LISTEN", "REASON",
        ],
        rows,
    );
}
