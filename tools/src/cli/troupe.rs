//! `pulsar troupe`.

use super::DaemonChoice;
use super::ha::{self, resolve};
use super::kv::{delete, print_output};
use super::passwords::PasswordArgs;
use crate::show::table;
use clap::{Args, Subcommand};
use core::net::SocketAddr;
use failure::{Context, Failure, Outcome, bail};
use reports::size::{Size, human};
use reports::status::{MemberStanding, MemberStatus, ServiceStatus};
use services::Name;
use services::admin::Order;
use services::spec::{self, Kind, Spec, TroupeSpec};
use services::troupes::Call;
use services::troupes::member::Nested;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(super) enum TroupeCommand {
    /// Add a troupe, and wait until its members run. The program reads a line, and answers with a
    /// line
    Add(Box<AddArgs>),
    /// Make one call, and print the reply of the majority
    Call {
        /// Name of the troupe
        name: Name,
        /// The troupe executes each id once, and answers a repetition with the same reply
        #[arg(long)]
        id: Option<OsString>,
        /// The line for the program
        #[arg(allow_hyphen_values = true)]
        line: OsString,
    },
    /// Show the troupes and their members
    #[command(visible_alias = "list", alias = "ls")]
    Status {
        /// Show only this troupe, with each member
        name: Option<Name>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the standard error of a member
    Logs {
        /// Name of the troupe
        name: Name,
        /// The number of the member
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
        member: u16,
        /// The number of lines from the end
        #[arg(short = 'n', long, default_value_t = 100)]
        lines: usize,
    },
    /// Replay the whole log on a new program, member by member. Stop at the first different reply
    Restart {
        /// Name of the troupe
        name: Name,
        /// Take the new program at once, whatever it replies to the old calls
        #[arg(long)]
        accept_loss: bool,
        /// The new program and its arguments [default: the same ones]
        #[arg(last = true, value_name = "CMD")]
        command: Vec<String>,
    },
    /// Delete a troupe with its log
    Remove {
        /// Name of the troupe
        name: Name,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// Name of the new troupe
    name: Name,
    /// The number of members, each on another node. It never changes
    #[arg(long, value_name = "N", default_value_t = 3)]
    replicas: u16,
    /// Take calls over HTTP on every node. Any other host than the default 127.0.0.1 needs a
    /// password
    #[arg(long, value_name = "[HOST:]PORT", value_parser = spec::listen)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    password: PasswordArgs,
    /// Run the members on nodes whose labels with this key differ
    #[arg(long, value_name = "KEY")]
    spread: Option<String>,
    /// How long a member may take for one call
    #[arg(long, value_name = "TIME", value_parser = spec::time, default_value = "10s")]
    timeout: Duration,
    /// How long the member of a dead node waits for that node
    #[arg(long, value_name = "TIME", value_parser = spec::time, default_value = "30s")]
    replace_after: Duration,
    /// The size at which its log takes no further call [default: 256M]
    #[arg(long, value_name = "SIZE")]
    max_log: Option<Size>,
    /// The nodes that may run it, the preferred ones first: names or labels, such as n1,n2 or
    /// rack=a [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    on: Vec<String>,
    /// The user of the program [default: root]
    #[arg(long)]
    user: Option<String>,
    /// Its working directory, as a path below a mount or as FS:/PATH
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
    /// A variable for the program. May be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = spec::variable)]
    env: Vec<(String, String)>,
    /// The program and its arguments. It must flush each reply
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<String>,
}

impl AddArgs {
    fn order(self, place: &DaemonChoice) -> Outcome<Order> {
        let AddArgs {
            name,
            replicas,
            listen,
            password: password_args,
            spread,
            timeout,
            replace_after,
            max_log,
            on,
            user,
            dir,
            env,
            command,
        } = self;

        let refuse = |why: String| Failure::new(format!("troupe {name}: {why}"));
        let password = password_args.hash(&name).map_err(refuse)?;
        let dir = dir.map(|dir| resolve(place, &dir)).transpose()?;
        let on = on.iter().map(|selector| selector.trim().into()).collect();
        let max_log = max_log.map(|Size(bytes)| bytes);
        let troupe = Some(TroupeSpec {
            replicas,
            spread,
            timeout,
            replace_after,
            max_log,
            ..TroupeSpec::default()
        });

        let env = env.into_iter().collect();
        let spec = Spec {
            troupe,
            listen,
            password,
            on,
            user,
            dir,
            env,
            command,
            ..Spec::default()
        };
        let spec = spec.complete().map_err(|mistake| refuse(mistake.text))?;
        password_args.require_choice(&name, &spec)?;
        Ok(Order::Add(name, spec.into()))
    }
}

pub(super) fn run(place: &DaemonChoice, command: TroupeCommand) -> Outcome<u8> {
    match command {
        TroupeCommand::Add(args) => ha::carry_out(place, args.order(place)?),
        TroupeCommand::Call { name, id, line } => {
            call(place, name, id.map(OsString::into_vec), line.into_vec())
        }
        TroupeCommand::Status { name, json } => ha::status(place, Kind::Troupe, name, json, show),
        TroupeCommand::Logs {
            name,
            member,
            lines,
        } => {
            if ha::items(place, Kind::Troupe, Some(&name))?
                .iter()
                .all(|troupe| troupe.members.len() < member.into())
            {
                bail!("troupe {name} has no member {member}");
            }
            ha::carry_out(
                place,
                Order::Logs {
                    name: name.part(member),
                    node: None,
                    lines,
                    follow: false,
                },
            )
        }
        TroupeCommand::Restart {
            name,
            accept_loss,
            command,
        } => ha::carry_out(
            place,
            Order::RestartTroupe {
                name,
                command,
                accept_loss,
            },
        ),
        TroupeCommand::Remove { name, yes } => delete(place, Kind::Troupe, name, yes),
    }
}

fn call(place: &DaemonChoice, troupe: Name, id: Option<Vec<u8>>, line: Vec<u8>) -> Outcome<u8> {
    let call = Call::new(id.as_deref(), &line).map_err(Failure::new)?;
    let nested = Nested {
        troupe,
        line: line.into(),
        id: id.map(Into::into),
    };
    let Some(answer) = services::shell::call_from_member(&nested) else {
        return print_output(place, Order::Call(nested.troupe, call));
    };

    let reply = answer
        .context(|| "cannot reach the pulsar-cell of this member".into())?
        .map_err(Failure::new)?;
    std::io::stdout()
        .write_all(&[&reply[..], b"\n"].concat())
        .context(|| "cannot write the reply".into())
        .map(|()| 0)
}

fn show(items: &[ServiceStatus], is_one: bool) {
    let mut rows = Vec::new();
    let place = |node: &Option<String>| node.clone().unwrap_or_else(|| "-".into());
    for ServiceStatus {
        name,
        state,
        node,
        listen,
        reason,
        members,
        calls,
        log_bytes,
        max_log_bytes,
        ..
    } in items
    {
        let current = members
            .iter()
            .filter(|member| member.state == MemberStanding::Current)
            .count();
        let current = format!("{current} of {}", members.len());
        let calls = calls.map_or("-".into(), |calls| calls.to_string());
        let listen = listen.clone().unwrap_or_default();
        let limit = max_log_bytes
            .map(|most| format!(" of {}", human(most)))
            .unwrap_or_default();
        let log = log_bytes.map_or("-".into(), |bytes| format!("{}{limit}", human(bytes)));

        rows.push(vec![
            name.clone(),
            state.to_string(),
            place(node),
            current,
            calls,
            listen,
            log,
            reason.clone(),
        ]);

        for (
            number,
            MemberStatus {
                node,
                state,
                applied,
            },
        ) in (1..).zip(members).filter(|_| is_one)
        {
            rows.push(vec![
                format!("  member {number}"),
                state.to_string(),
                place(node),
                String::new(),
                applied.to_string(),
            ]);
        }
    }

    table(
        &[
            "NAME", "STATE", "NODE", "MEMBERS", "CALLS", "LISTEN", "LOG", "REASON",
        ],
        rows,
    );
}
