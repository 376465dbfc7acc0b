//! `pulsar ha` and `pulsar apply`.

use super::DaemonChoice;
use super::cluster::{CHANGE, say_done, unexpected};
use super::consent::Consent;
use super::leave::{confirm, confirm_deletion};
use super::passwords::{is_open, open_listener, read_password};
use crate::show::terminal::Stream;
use crate::show::{json, table};
use clap::{Args, Subcommand};
use cluster::shell::clock::unix_seconds;
use daemon::control::Request;
use failure::{Context, EXIT_USAGE, Failure, Outcome};
use reports::answer::Answer;
use reports::status::{ProblemCode, SCHEMA_VERSION, ServiceState, ServiceStatus, Severity};
use services::admin::Order;
use services::spec::{self, Address, Care, Kind, Spec};
use services::{Name, language};
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The daemon reports its progress each second, but first waits for the cluster and for other
/// commands.
const SILENCE_MAX: Duration = Duration::from_secs(3 * CHANGE.as_secs());

#[derive(Debug, Subcommand)]
pub(super) enum HaCommand {
    /// Add a service, and wait until it is ready. One node runs it, and another one takes over if
    /// that node fails
    Add(Box<AddArgs>),
    /// Show where the services run, and why the others do not
    #[command(visible_alias = "list", alias = "ls")]
    Status {
        /// Show only this service, and why each other node could not take it
        name: Option<Name>,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Show only problems; exit code 0 if all is well, 1 for warnings, 2 if a service is down,
        /// 3 if the named one is stopped
        #[arg(short = 'x')]
        problems_only: bool,
    },
    /// Change options of a service. It restarts only if the change needs that
    Set {
        /// Name of the service
        name: Name,
        /// The keys of `pulsar apply`, such as check_every=5s or ip=10.0.0.1,10.0.0.2. An empty
        /// value unsets a key, and a repeated key makes a list. env=KEY=VALUE sets one variable,
        /// and env=KEY removes it
        #[arg(value_name = "KEY=VALUE", required = true, value_parser = pair)]
        pairs: Vec<(String, String)>,
        /// Only print the plan
        #[arg(long)]
        dry_run: bool,
        /// Do not ask on a terminal before the change discards a checkpoint
        #[arg(short, long)]
        yes: bool,
    },
    /// Let a service read its settings again, with its --reload or with `systemctl reload`
    Reload(Named),
    /// Put a service's group into maintenance. Pulsar keeps its addresses and its fencing, but
    /// neither checks nor restarts it
    Maintenance {
        /// Name of the service
        name: Name,
        /// End the maintenance. Pulsar starts what does not run
        #[arg(long)]
        cancel: bool,
    },
    /// Print the output of a service
    Logs {
        /// Name of the service
        name: Name,
        /// The number of lines from the end
        #[arg(short = 'n', long, default_value_t = 100)]
        lines: usize,
        /// Keep printing new lines, also after a move
        #[arg(short, long)]
        follow: bool,
        /// Print its output on this node [default: the node that has run it last]
        #[arg(long)]
        node: Option<String>,
    },
    /// Move a service and its group to another node, once
    Move {
        /// Name of the service
        name: Name,
        /// Name or number of the node [default: the best other one]
        node: Option<String>,
    },
    /// Stop a service, and those that follow it in its group
    Stop(Named),
    /// Start a service that was stopped
    Start {
        /// Name of the service
        name: Name,
        /// Discard its checkpoint, and start it from its beginning. Its directory stays as it is
        #[arg(long)]
        anew: bool,
    },
    /// Stop and start a service, and those that follow it in its group
    Restart(Named),
    /// Stop a service, and forget it. Its files stay, but its checkpoint is deleted
    Remove {
        /// Name of the service
        name: Name,
        /// Do not ask on a terminal before that deletes a checkpoint
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Named {
    /// Name of the service
    name: Name,
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// Name of the new service
    name: Name,
    /// An address that moves with it, for IPv4 or IPv6. May be repeated
    #[arg(long, value_name = "ADDR[%IFACE]", value_delimiter = ',')]
    ip: Vec<Address>,
    /// Its working directory, as a path below a mount or as FS:/PATH. Only nodes that mount that
    /// file system run it. Repeat it for further directories that it needs
    #[arg(long, value_name = "PATH")]
    dir: Vec<PathBuf>,
    /// A line for the shell, which succeeds while the service is healthy
    #[arg(long, value_name = "CMD")]
    check: Option<String>,
    #[command(flatten)]
    care: CareArgs,
    /// Run on the same node as this service, and start after it
    #[arg(long, value_name = "NAME")]
    with: Option<Name>,
    /// Start only when this service is ready on any node. May be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    after: Vec<Name>,
    /// The nodes that may run it, the preferred ones first: names or labels, such as n1,n2 or
    /// rack=a [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    on: Vec<String>,
    /// The user of the command and the check [default: root]
    #[arg(long)]
    user: Option<String>,
    /// A variable for the service and its check. May be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = spec::variable)]
    env: Vec<(String, String)>,
    /// How long it may take to become ready [default: 60s, or 6s for addresses alone]
    #[arg(long, value_name = "TIME", value_parser = spec::time)]
    start_time: Option<Duration>,
    /// How long it may take to end, before it is killed [default: 30s, or 2min with checkpoints]
    #[arg(long, value_name = "TIME", value_parser = spec::time)]
    stop_time: Option<Duration>,
    /// Checkpoint the program at this interval. After a failure it continues from there, and its
    /// directory is rolled back to that moment
    #[arg(long, value_name = "TIME", value_parser = spec::time)]
    keep: Option<Duration>,
    /// Let no packet leave its addresses before a checkpoint. Its connections then continue too
    #[arg(long)]
    hold: bool,
    /// Accept a server outside its control group, such as Docker's or the kernel's. After a fault,
    /// it may change files and answer clients beside its successor
    #[arg(long)]
    unfenced: bool,
    /// Run this systemd unit. It must not start at boot
    #[arg(long, conflicts_with = "command")]
    unit: Option<String>,
    /// The program and its arguments. It must stay in the foreground
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

#[derive(Debug, Args)]
struct CareArgs {
    /// The pause between two checks [default: 2s, or 1s for addresses alone]
    #[arg(long, value_name = "TIME", value_parser = spec::time)]
    check_every: Option<Duration>,
    /// How long a check may take [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = spec::time)]
    check_timeout: Option<Duration>,
    /// This many failed checks in a row are a failure [default: 3]
    #[arg(long, value_name = "COUNT")]
    check_misses: Option<u32>,
    /// A line for the shell that must succeed before each start, such as one that moves a cloud's
    /// address
    #[arg(long, value_name = "CMD")]
    before_start: Option<String>,
    /// A line for the shell that asks the command to end, such as 'kill -INT $MAINPID' [default:
    /// SIGTERM to all its processes]
    #[arg(long, value_name = "CMD")]
    stop: Option<String>,
    /// A line for the shell that `pulsar ha reload` runs, such as 'kill -HUP $MAINPID'
    #[arg(long, value_name = "CMD")]
    reload: Option<String>,
    /// Never run on the same node as this service. May be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    apart: Vec<Name>,
}

impl CareArgs {
    fn with(self, more_dirs: Vec<String>) -> Care {
        let CareArgs {
            check_every,
            check_timeout,
            check_misses,
            before_start,
            stop,
            reload,
            apart,
        } = self;
        Care {
            check_every,
            check_timeout,
            check_misses,
            before_start,
            stop,
            reload,
            more_dirs,
            apart,
        }
    }
}

#[derive(Debug, Args)]
pub(super) struct ApplyArgs {
    /// A TOML file with a section for each service; - reads standard input
    #[arg(required_unless_present = "print")]
    file: Option<PathBuf>,
    /// Only print the plan
    #[arg(long)]
    dry_run: bool,
    /// Also remove the services that the file omits. Their files stay, but a store or a troupe
    /// loses its data
    #[arg(long)]
    prune: bool,
    /// Do not ask before that, or before a change discards a checkpoint. Without a terminal, only
    /// --prune needs this option, for an empty file or the loss of data
    #[arg(short, long, conflicts_with = "print")]
    yes: bool,
    /// Let a new store or troupe admit each user of each node without a password
    #[arg(long, conflicts_with = "print")]
    no_password: bool,
    /// Print the present services as such a file
    #[arg(long, conflicts_with_all = ["file", "dry_run", "prune"])]
    print: bool,
}

/// Accepts the name of a user of this machine.
pub(super) fn user(name: &str) -> Result<String, String> {
    let found = nix::unistd::User::from_name(name.trim()).map_err(|error| error.to_string())?;
    found
        .map(|user| user.name)
        .ok_or_else(|| "this machine has no such user; 'getent passwd' lists them".into())
}

/// Reads a pair of `ha set`.
fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or("write it as KEY=VALUE, or as KEY= to unset the key")?;
    // The daemon reads the value like that of a saved file, which may have a `+`.
    if ["max_memory", "max_log"].contains(&&*language::plain_key(key)) {
        reports::size::refuse_plus(value)?;
    }

    Ok((key.into(), value.into()))
}

/// Resolves the directory among the pairs of `ha set`.
fn resolve_pairs(
    place: &DaemonChoice,
    mut pairs: Vec<(String, String)>,
) -> Outcome<Vec<(String, String)>> {
    for (key, value) in &mut pairs {
        if key == "dir" && !value.is_empty() {
            *value = resolve(place, Path::new(value))?;
        }
    }
    Ok(pairs)
}

impl AddArgs {
    fn order(self, place: &DaemonChoice) -> Outcome<Order> {
        let AddArgs {
            name,
            care,
            ip,
            dir,
            check,
            with,
            after,
            on,
            user,
            env,
            start_time,
            stop_time,
            keep,
            hold,
            unfenced,
            unit,
            command,
        } = self;

        let mut dirs = dir
            .iter()
            .map(|dir| resolve(place, dir))
            .collect::<Outcome<Vec<_>>>()?
            .into_iter();
        let dir = dirs.next();
        let on = on.iter().map(|selector| selector.trim().into()).collect();
        let env = env.into_iter().collect();
        let spec = Spec {
            command,
            unit,
            ip,
            dir,
            check,
            care: care.with(dirs.collect()),
            with,
            after,
            on,
            user,
            env,
            start_time,
            stop_time,
            keep,
            hold,
            fence: spec::Fence::waived_if(unfenced),
            ..Spec::default()
        };

        let spec = spec
            .complete()
            .map_err(|mistake| Failure::new(format!("service {name}: {}", mistake.text)))?;
        Ok(Order::Add(name, spec.into()))
    }
}

/// Makes a path absolute, and follows its links. The daemon looks for a path that only other nodes
/// have.
pub(super) fn resolve(place: &DaemonChoice, dir: &Path) -> Outcome<String> {
    let dir = super::directories::on_this_machine(place, dir)?;
    let whole = dir.canonicalize().or_else(|_| std::path::absolute(&dir));
    let text = whole
        .context(|| format!("cannot resolve the path {dir:?}"))?
        .into_os_string()
        .into_string();
    text.map_err(|_| {
        Failure::new(format!(
            "the path {dir:?} is not UTF-8; choose another directory"
        ))
    })
}

pub(super) fn run(place: &DaemonChoice, command: HaCommand) -> Outcome<u8> {
    let order = match command {
        HaCommand::Add(args) => args.order(place)?,
        HaCommand::Set {
            name,
            pairs,
            dry_run,
            yes,
        } => {
            let pairs = resolve_pairs(place, pairs)?;
            if !yes && !dry_run {
                confirm_new_runs(place, |old| {
                    let new = language::amend(&old.name, &old.spec, &pairs).ok()?;
                    (old.name == name).then_some(new.spec)
                })?;
            }
            Order::Set {
                name,
                pairs,
                dry_run,
            }
        }
        HaCommand::Reload(Named { name }) => Order::Reload(name),
        HaCommand::Maintenance { name, cancel } => Order::Maintain { name, cancel },
        HaCommand::Status {
            name,
            json,
            problems_only: true,
        } => return problems(place, name.as_ref(), json),
        HaCommand::Status { name, json, .. } => {
            return status(place, Kind::Service, name, json, show);
        }
        HaCommand::Logs {
            name,
            lines,
            follow,
            node,
        } => Order::Logs {
            name,
            node,
            lines,
            follow,
        },
        HaCommand::Move { name, node } => Order::Move(name, node),
        HaCommand::Stop(Named { name }) => Order::Stop(name),
        HaCommand::Start { name, anew: false } => Order::Start(name),
        HaCommand::Start { name, anew: true } => Order::StartAnew(name),
        HaCommand::Restart(Named { name }) => Order::Restart(name),
        HaCommand::Remove { name, yes } => {
            if !yes && std::io::stdin().is_terminal() && with_work(place)?.contains(&name) {
                confirm(&format!(
                    "This deletes the checkpoint of {name}, with all work that is not in its files."
                ))?;
            }
            Order::Remove(name)
        }
    };
    carry_out(place, order)
}

/// The services whose checkpoints hold unfinished work.
fn with_work(place: &DaemonChoice) -> Outcome<Vec<Name>> {
    let mut names = Vec::new();
    for item in all_items(place)? {
        if item.checkpoint_at.is_some() && item.state != ServiceState::Done {
            names.extend(item.name.parse::<Name>());
        }
    }
    Ok(names)
}

/// Asks on a terminal before a change discards such work. `change` gives the next description of a
/// service, unless it stays as it is. The daemon reports a description with a mistake.
fn confirm_new_runs(
    place: &DaemonChoice,
    change: impl Fn(&language::Entry) -> Option<Spec>,
) -> Outcome<()> {
    if !std::io::stdin().is_terminal() {
        return Ok(());
    }
    let working = with_work(place)?;
    if working.is_empty() {
        return Ok(());
    }

    let mut consequences = Vec::new();
    for old in present_entries(place)? {
        let new = change(&old).and_then(|spec| spec.complete().ok());
        if working.contains(&old.name) && new.is_some_and(|new| !old.spec.has_same_run(&new)) {
            consequences.push(format!(
                "This starts {} from its beginning, and deletes its checkpoint, with all work that \
                 is not in its files.",
                old.name
            ));
        }
    }
    Consent::default().obtain(&consequences)
}

fn present_entries(place: &DaemonChoice) -> Outcome<Vec<language::Entry>> {
    let printed =
        expect_answer!(ask_with(place, Order::Print, drop)?, Answer::Done { text } => text);
    language::read(printed.as_bytes())
        .map_err(|(_, why)| Failure::new(format!("cannot read the present services: {why}")))
}

/// Shows notes and progress, and passes the other interim answers on.
pub(super) fn ask_with(
    place: &DaemonChoice,
    order: Order,
    mut other: impl FnMut(Answer),
) -> Outcome<Answer> {
    let is_log = matches!(order, Order::Logs { .. });
    place.call_with_bar(
        Request::Services(order),
        SILENCE_MAX,
        |bar, answer| match answer {
            Answer::Note { text } if is_log => say_verbatim!("{text}"),
            Answer::Note { text } => say!("{text}"),
            Answer::Progress { text, done, total } if total > 0 => bar.show(&text, done, total),
            answer => other(answer),
        },
    )
}

pub(super) fn carry_out(place: &DaemonChoice, order: Order) -> Outcome<u8> {
    let is_file = matches!(order, Order::Print);
    match ask_with(place, order, drop)? {
        Answer::Done { text } if text.is_empty() => Ok(0),
        Answer::Done { text } if is_file => {
            say_verbatim!("{text}");
            Ok(0)
        }
        other => say_done(other),
    }
}

/// The status of one service of this kind, or of all.
pub(super) fn items(
    place: &DaemonChoice,
    kind: Kind,
    name: Option<&Name>,
) -> Outcome<Vec<ServiceStatus>> {
    let mut items = all_items(place)?;
    let named = name.map(|name| {
        (
            name,
            items
                .iter()
                .find(|item| item.name == name.as_str())
                .map(|item| item.kind),
        )
    });

    items.retain(|item| item.kind == kind);
    match named {
        Some((name, Some(own))) if own != kind => Err(Failure::new(format!(
            "{name} is a {own}; see '{} status'",
            own.command()
        ))),
        Some((name, None)) => {
            let names = Vec::from_iter(items.iter().map(|item| &*item.name));
            let known = if names.is_empty() {
                format!("'{} add' makes one", kind.command())
            } else {
                format!("the {kind}s are: {}", names.join(", "))
            };
            Err(Failure::new(format!("there is no {kind} {name}; {known}")))
        }
        _ => Ok(items
            .into_iter()
            .filter(|item| name.is_none_or(|name| name.as_str() == item.name))
            .collect()),
    }
}

pub(super) fn all_items(place: &DaemonChoice) -> Outcome<Vec<ServiceStatus>> {
    // Ordinary users may ask only for the whole status.
    let is_root = nix::unistd::geteuid().is_root();
    match if is_root {
        ask_with(place, Order::Status(None), drop)
    } else {
        place.client()?.call(Request::Status, CHANGE)
    }? {
        Answer::Services { items } => Ok(items),
        Answer::Status(status) if !status.current => {
            Err(Failure::new("this node has no majority; ask another one"))
        }
        // A node that cannot read the state of the services lists none.
        Answer::Status(status) => match status
            .problems
            .iter()
            .find(|problem| problem.is(ProblemCode::ServiceDown))
        {
            Some(problem) if status.services.is_empty() => Err(Failure::new(problem.what.clone())),
            _ => Ok(status.services),
        },
        other => Err(unexpected(&other)),
    }
}

/// `show` prints the table. Its flag says whether the user has named one service.
pub(super) fn status(
    place: &DaemonChoice,
    kind: Kind,
    name: Option<Name>,
    as_json: bool,
    show: fn(&[ServiceStatus], bool),
) -> Outcome<u8> {
    let items = items(place, kind, name.as_ref())?;
    if as_json {
        return json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "items": items }))
            .map(|()| 0);
    }
    if items.is_empty() {
        say!("no {kind}s; '{} add' makes one", kind.command());
        return Ok(0);
    }

    show(&items, name.is_some());
    for why in items
        .iter()
        .filter(|_| name.is_some())
        .flat_map(|item| &item.ineligible)
    {
        say!("not eligible: {why}");
    }
    Ok(0)
}

/// The exit code of `ha status -x`. The state counts too, because not each has a problem.
fn exit_code(item: &ServiceStatus, is_named: bool) -> u8 {
    match item.state {
        ServiceState::Stopped if is_named => 3,
        _ if !item.problems.is_empty() => {
            1 + u8::from(
                item.problems
                    .iter()
                    .any(|problem| problem.level == Severity::Bad),
            )
        }
        ServiceState::Running | ServiceState::Done | ServiceState::Stopped => 0,
        _ if item.awaits_promotion => 0,
        ServiceState::Starting => 1,
        ServiceState::Waiting | ServiceState::Failing | ServiceState::Stuck => 2,
    }
}

fn problems(place: &DaemonChoice, name: Option<&Name>, as_json: bool) -> Outcome<u8> {
    // A monitor must not take a cluster that gives no answer for a warning.
    let mut items = items(place, Kind::Service, name).map_err(|failure| failure.code(2))?;
    items.retain(|item| exit_code(item, name.is_some()) > 0);
    if as_json {
        json(&serde_json::json!({ "schema_version": SCHEMA_VERSION, "items": items }))?;
    }

    for item in items.iter().filter(|_| !as_json) {
        for problem in &item.problems {
            let what = &problem.what;
            let action = &problem.action;
            Stream::Output.print(&format!("{}: {what}\n  {action}", problem.code_name()));
        }
        if item.problems.is_empty() {
            say!("service {} is {}", item.name, item.state);
        }
    }

    Ok(items
        .iter()
        .map(|item| exit_code(item, name.is_some()))
        .max()
        .unwrap_or(0))
}

fn show(items: &[ServiceStatus], _: bool) {
    let row = |item: &ServiceStatus| {
        let ServiceStatus {
            name,
            state,
            node,
            term,
            group,
            addresses,
            reason,
            checkpoint_at,
            ..
        } = item.clone();
        let at = checkpoint_at.filter(|_| reason.is_empty() && state != ServiceState::Done);
        let reason = at.map_or(reason, |at| {
            let now_s = unix_seconds();
            if reports::rules::date::is_in_future(at, now_s) {
                return "its checkpoint is dated in the future; check the clocks".into();
            }
            format!("its checkpoint is {} s old", now_s.saturating_sub(at))
        });
        vec![
            name,
            state.to_string(),
            node.unwrap_or_else(|| "-".into()),
            term.to_string(),
            group,
            addresses.join(","),
            reason,
        ]
    };
    table(
        &[
            "NAME",
            "STATE",
            "NODE",
            "TERM",
            "GROUP",
            "ADDRESSES",
            "REASON",
        ],
        items.iter().map(row),
    );
}

/// Stores and troupes that are open already stay so.
fn refuse_new_open_listeners(place: &DaemonChoice, entries: &[language::Entry]) -> Outcome<()> {
    let open = Vec::from_iter(entries.iter().filter(|entry| is_open(&entry.spec)));
    if open.is_empty() {
        return Ok(());
    }

    let existing = present_entries(place)?;
    for entry in open {
        let is_same = |old: &language::Entry| old.name == entry.name && is_open(&old.spec);
        if !existing.iter().any(is_same) {
            let remedy = "give its section a password_file";
            return Err(open_listener(&entry.name, &entry.spec, remedy));
        }
    }
    Ok(())
}

pub(super) fn apply(place: &DaemonChoice, args: &ApplyArgs) -> Outcome<u8> {
    let Some(path) = &args.file else {
        return carry_out(place, Order::Print);
    };

    let is_input = path == Path::new("-");
    let file = if is_input {
        "standard input".into()
    } else {
        path.display().to_string()
    };
    let mut bytes = Vec::new();
    let what = || format!("cannot read {file}");
    let source: Box<dyn Read> = if is_input {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path).context(what)?)
    };

    source
        .take(language::BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)
        .context(what)?;

    let beside = |name: &str| read_password(&path.parent().unwrap_or(Path::new("")).join(name));
    let entries = language::read_with(&bytes, &beside).map_err(|(line, why)| {
        Failure::new(format!("{file}, line {line}: {why}; nothing was changed"))
    })?;
    if !args.no_password {
        refuse_new_open_listeners(place, &entries)?;
    }
    if !args.yes && !args.dry_run {
        confirm_new_runs(place, |old| {
            let new = entries.iter().find(|entry| entry.name == old.name)?;
            Some(new.spec.clone())
        })?;
    }

    let mut omitted = if args.prune && !args.dry_run {
        all_items(place)?
    } else {
        Vec::new()
    };
    omitted.retain(|item| entries.iter().all(|entry| entry.name.as_str() != item.name));

    // A template or a download that has failed leaves an empty file.
    let has_terminal = std::io::stdin().is_terminal();
    if entries.is_empty() && !omitted.is_empty() && !args.yes && !has_terminal {
        let text = format!(
            "{file} describes no service, so --prune would remove them all; add --yes if you mean \
             that"
        );
        return Err(Failure::new(text).code(EXIT_USAGE));
    }

    let services = Vec::from_iter(
        omitted
            .iter()
            .filter(|item| item.kind == Kind::Service)
            .map(|item| item.name.as_str()),
    );
    if !services.is_empty() && !args.yes && has_terminal {
        confirm(&format!(
            "This stops and removes the services that {file} omits: {}.",
            services.join(", ")
        ))?;
    }

    let mut deletes = Vec::new();
    for item in omitted.iter().filter(|item| item.kind != Kind::Service) {
        if !args.yes {
            confirm_deletion(&item.kind.to_string(), &item.name)?;
        }
        deletes.extend(item.name.parse::<Name>());
    }

    carry_out(
        place,
        Order::Apply {
            file,
            entries,
            dry_run: args.dry_run,
            prune: args.prune,
            deletes,
        },
    )
}
