//! Decides what the login of another site may do: only receive into one directory, or also make
//! that a replica.
//!
//! Invariant: a restricted login starts no shell, and chooses neither a directory nor the settings.

use super::receive::{self, ReceiveArgs};
use super::restore::Site;
use super::send::ask_text;
use super::{DaemonChoice, directories};
use clap::{Args, FromArgMatches};
use daemon::control::transfer::Order;
use failure::{Failure, Outcome, bail};
use std::path::Path;

/// sshd keeps the client's command here while it runs a forced one.
const WANTED: &str = "SSH_ORIGINAL_COMMAND";

#[derive(Clone, Debug, Args)]
pub(super) struct Login {
    /// As the forced command of an ssh key: let the key do nothing but receive into this directory
    #[arg(long)]
    pub(super) restrict: bool,
    /// Run 'pulsar replicate demote' for the directory's file system first
    #[arg(long, hide = true)]
    demote: bool,
}

/// Splits a command as a shell does, as far as the daemon uses quotes. `None` if a quote does not
/// end.
fn words(command: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut letters = command.chars();
    while let Some(letter) = letters.next() {
        match letter {
            ' ' => words.extend(word.take()),
            '\'' => {
                let (quoted, rest) = letters.as_str().split_once('\'')?;
                word.get_or_insert_default().push_str(quoted);
                letters = rest.chars();
            }
            '\\' => word.get_or_insert_default().push(letters.next()?),
            letter => word.get_or_insert_default().push(letter),
        }
    }

    words.extend(word);
    Some(words)
}

/// The arguments of a command, if a key that is restricted to a directory may run it. The key
/// has that directory as `spelling`.
fn confine(command: &str, dir: &Path, spelling: &Path) -> Outcome<ReceiveArgs> {
    let refusal = || {
        Failure::new(format!(
            "this key may only run 'pulsar receive' for {}",
            dir.display()
        ))
    };
    let words = words(command)
        .filter(|words| words.get(1).is_some_and(|verb| verb == "receive"))
        .ok_or_else(refusal)?;
    let found =
        ReceiveArgs::augment_args(clap::Command::new("receive")).try_get_matches_from(&words[1..]);
    let mut args = found
        .and_then(|found| ReceiveArgs::from_arg_matches(&found))
        .map_err(|_| refusal())?;

    // The source chooses the links in the copy, so a path below the directory could lead anywhere.
    if (args.dir != dir && args.dir != spelling) || args.empty_aside {
        return Err(refusal());
    }

    if args.login.demote {
        bail!("this key may only receive; run 'pulsar replicate demote' there first");
    }
    args.dir = dir.into();
    args.login.restrict = true;
    Ok(args)
}

pub(super) fn receive(place: &DaemonChoice, args: &ReceiveArgs) -> Outcome<u8> {
    let spelling = &args.dir;
    let mut args = args.clone();
    args.dir = directories::on_this_machine(place, &args.dir)?;
    if args.login.restrict {
        let command = std::env::var(WANTED).unwrap_or_default();
        return receive::run(place, &confine(&command, &args.dir, spelling)?);
    }

    if args.login.demote {
        let Some(site) = Site::of(place, &args.dir)?.filter(Site::is_root) else {
            bail!(
                "{} is not the root of a file system of Pulsar",
                args.dir.display()
            );
        };
        ask_text(&site.client, Order::Demote { fs: site.fs })?;
    }

    receive::run(place, &args)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restricted_key_only_receives() {
        let dir = Path::new("/srv/a b's");
        let run = |command| confine(command, dir, Path::new("data:/copy"));
        for command in [
            "pulsar receive data:/copy",
            r"pulsar receive --json --force '/srv/a b'\''s'",
            r"'/opt/my pulsar' receive --state /srv/a\ b\'s/",
        ] {
            assert!(
                run(command).is_ok_and(|args| args.login.restrict && args.dir == dir),
                "{command}"
            );
        }

        let others = [
            "",
            "sh",
            "pulsar snapshot delete copy ..",
            "pulsar receive /srv",
            "pulsar receive data:/copy/link",
            r"pulsar receive '/srv/a b'\''s/link'",
            r"pulsar receive '/srv/a b'\''s/..'",
            r"pulsar receive '/srv/a b'\''s' ; sh",
            r"pulsar receive --config /srv/x '/srv/a b'\''s'",
            r"pulsar receive --demote '/srv/a b'\''s'",
            r"pulsar receive --empty-aside '/srv/a b'\''s'",
            "pulsar receive '/srv/a b",
        ];
        for command in others {
            assert!(run(command).is_err(), "{command}");
        }
    }
}
