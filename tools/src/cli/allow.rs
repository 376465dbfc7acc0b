//! `pulsar allow`.

use super::DaemonChoice;
use super::cluster::{CHANGE, unexpected};
use super::ha::user;
use super::leave::confirm;
use clap::Args;
use daemon::control::Request;
use daemon::control::client::{Client, NoAnswer};
use daemon::settings::{Settings, set_allowed};
use failure::{EXIT_USAGE, Failure, Outcome, bail};
use reports::answer::Answer;
use services::admin::Order;
use services::spec::ROOT;
use std::io::IsTerminal;

#[derive(Debug, Args)]
pub(super) struct AllowArgs {
    /// Replace the list of the users as whom this node runs services. root includes all others, and
    /// addresses and units [default: only show them]
    #[arg(
        value_name = "USER",
        value_parser = user,
        value_delimiter = ',',
        conflicts_with_all = ["add", "remove"]
    )]
    users: Vec<String>,
    /// Add these users to the list
    #[arg(long, value_name = "USER", value_parser = user, value_delimiter = ',', num_args = 1..)]
    add: Vec<String>,
    /// Take these users off the list
    #[arg(long, value_name = "USER", value_delimiter = ',', num_args = 1..)]
    remove: Vec<String>,
    /// Run no services here. Those that run here stop, or move
    #[arg(long, conflicts_with_all = ["users", "add", "remove"])]
    none: bool,
    /// Do not ask before a change that stops services on this node
    #[arg(short, long)]
    yes: bool,
}

impl AllowArgs {
    /// The new list, unless the command only shows the old one.
    fn list(&self, before: &[String]) -> Option<Vec<String>> {
        if self.add.is_empty() && self.remove.is_empty() {
            return (self.none || !self.users.is_empty()).then(|| self.users.clone());
        }

        let mut list = Vec::from_iter(
            before
                .iter()
                .filter(|user| self.remove.iter().all(|other| other.trim() != *user))
                .cloned(),
        );
        for user in &self.add {
            if !list.contains(user) {
                list.push(user.clone());
            }
        }
        Some(list)
    }
}

/// Names all that would stop on this node with the new list.
fn ending(place: &DaemonChoice, list: &[String]) -> Outcome<Vec<String>> {
    match place
        .client()?
        .try_call(Request::Services(Order::TryConsent(list.into())), CHANGE)
    {
        Ok(Answer::Done { text }) => Ok(text.lines().map(Into::into).collect()),
        Err(NoAnswer::NotRunning(..)) => Ok(Vec::new()),
        Ok(Answer::Error { message, cause }) => Err(Client::failure(message, cause)),
        Ok(other) => Err(unexpected(&other)),
        Err(error) => Err(Failure::new(error.to_string())),
    }
}

/// Names all that the new list would stop on this node, and asks the user for consent.
fn confirm_ending(
    place: &DaemonChoice,
    args: &AllowArgs,
    name: &str,
    list: &[String],
) -> Outcome<()> {
    let ending = match ending(place, list) {
        Ok(ending) => ending.join(", "),
        Err(_) if args.yes => return Ok(()),
        Err(error) => bail!(
            "cannot find out which services this would stop: {error}; add --yes to accept that"
        ),
    };

    if ending.is_empty() {
        return Ok(());
    }
    if args.yes {
        say!("this stops on {name}: {ending}");
        return Ok(());
    }
    if std::io::stdin().is_terminal() {
        return confirm(&format!("This stops on {name}: {ending}."));
    }

    let other = if args.users.is_empty() {
        ""
    } else {
        ", or use --add to keep the other users"
    };
    let text = format!(
        "this would stop on {name}: {ending}; nothing was changed. Add --yes to confirm{other}"
    );
    Err(Failure::new(text).code(EXIT_USAGE))
}

/// Writes the new list into the settings, and lets the daemon apply it.
fn change(
    place: &DaemonChoice,
    client: &Client,
    args: &AllowArgs,
    settings: &Settings,
    list: &[String],
) -> Outcome<()> {
    let name = &settings.name;
    let before = &settings.allow;
    let has_root = list.iter().any(|user| user == ROOT);
    let leaving = Vec::from_iter(
        before
            .iter()
            .filter(|user| !has_root && !list.contains(user)),
    );
    if !leaving.is_empty() {
        confirm_ending(place, args, name, list)?;
    }

    let file = place.config_file();
    set_allowed(&file, list)?;
    for user in leaving {
        say!(
            "{user} has left the list; services that need it leave this node, and 'pulsar ha \
                 status' shows where they run"
        );
    }

    for user in &args.remove {
        if has_root {
            tell!(
                "warning: {name} still runs services as {user:?}, because root includes all \
                     users"
            );
        } else if before.iter().all(|known| known != user.trim()) {
            tell!("warning: {user:?} was not on the list");
        }
    }

    match client.try_call(Request::RenewConsent, CHANGE) {
        Ok(Answer::Error { message, .. }) => {
            bail!("{message}; 'pulsar restart' applies the setting")
        }
        Ok(_) | Err(NoAnswer::NotRunning(..)) => Ok(()),
        Err(error) => bail!("{} has the setting, but {error}", file.display()),
    }
}

pub(super) fn run(place: &DaemonChoice, args: &AllowArgs) -> Outcome<u8> {
    let client = place.client()?;
    let file = place.config_file();
    let settings = Settings::load(&file)?;
    if let Some(list) = args.list(&settings.allow) {
        change(place, &client, args, &settings, &list)?;
    }

    let name = settings.name;
    let allowed = Settings::load(&file)?.allow;
    if allowed.is_empty() {
        say!("{name} runs no services");
    } else {
        say!("{name} runs services as: {}", allowed.join(", "));
    }
    Ok(0)
}
