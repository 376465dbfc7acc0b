//! `pulsar token`: creates, lists and revokes join tokens.

use super::cluster::{CHANGE, unexpected};
use super::{DaemonChoice, Format};
use crate::show::{json, table};
use clap::{Args, Subcommand};
use daemon::control::Request;
use failure::{Context, Failure, Outcome};
use reports::answer::{Answer, JoinTokenStatus};
use reports::size::duration;
use reports::status::SCHEMA_VERSION;
use serde::Serialize;
use std::ffi::OsString;
use std::io::{BufRead, BufReader, IsTerminal, Read};
use std::path::Path;
use std::time::Duration;

/// Each token of each version begins with this.
pub(super) const TOKEN_SIGN: &str = "pulsar-join-";
/// How much input may hold a token.
const INPUT_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    /// How long the token is valid, such as 30m, 1h or 2d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = time)]
    valid: Duration,
    /// How many machines can join with it [default: any number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// List the valid tokens
    #[command(alias = "ls")]
    List(Format),
    /// Revoke a token, so that no more machines can join with it
    Revoke {
        /// The token, or its ID from 'pulsar token list'
        #[arg(required_unless_present = "all")]
        token: Option<String>,
        /// Revoke all tokens
        #[arg(long, conflicts_with = "token")]
        all: bool,
    },
}

/// Parses a human-readable duration.
pub(super) fn time(text: &str) -> Result<Duration, String> {
    let why = |e| format!("{e}; write 30m, 1h or 2d");
    // A capital M would mean months.
    let time = humantime::parse_duration(&text.trim().to_ascii_lowercase()).map_err(why)?;
    if time.as_secs() == 0 {
        Err("the time is too short; write 30m, 1h or 2d".into())
    } else {
        Ok(time)
    }
}

/// Takes each token out of the process list, where other users could read it.
pub(super) fn hide_in_arguments(args: &[OsString]) {
    let is_token = |arg: &OsString| arg.to_string_lossy().starts_with(TOKEN_SIGN);
    if args.iter().any(is_token)
        && let Err(error) = linux::arguments::hide_containing(TOKEN_SIGN)
    {
        tell!("warning: other users can read the token in the process list ({error})");
    }
}

/// Reads a token from a file, or else from standard input. It is the first line that is not blank.
pub(super) fn read(file: Option<&Path>) -> Outcome<String> {
    let source = file.map_or_else(
        || "standard input".into(),
        |file| file.display().to_string(),
    );
    let what = || format!("cannot read the token from {source}");
    let input: Box<dyn Read> = match file {
        Some(file) => Box::new(std::fs::File::open(file).context(what)?),
        None => Box::new(std::io::stdin()),
    };
    if file.is_none() && std::io::stdin().is_terminal() {
        eprint!("Paste the token: ");
    }

    for line in BufReader::new(input.take(INPUT_BYTES_MAX)).split(b'\n') {
        let line = line.context(what)?;
        match String::from_utf8_lossy(&line)
            .trim_start_matches('\u{feff}')
            .trim()
        {
            "" => {}
            token => return Ok(token.into()),
        }
    }

    Err(Failure::new(format!(
        "{source} holds no token; 'pulsar token' prints one on a node of the cluster"
    )))
}

#[derive(Serialize)]
struct Listed {
    schema_version: u32,
    items: Vec<JoinTokenStatus>,
}

pub(super) fn run(place: &DaemonChoice, args: TokenArgs) -> Outcome<u8> {
    let as_json = matches!(
        args.command,
        Some(TokenCommand::List(Format { json: true }))
    );
    let request = match args.command {
        None => Request::TokenMake {
            valid_s: args.valid.as_secs(),
            uses: args.uses,
        },
        Some(TokenCommand::List(_)) => Request::TokenList,
        Some(TokenCommand::Revoke { token, .. }) => Request::TokenRevoke { token },
    };

    match place.client()?.call(request, CHANGE)? {
        Answer::Token { token } => say!("{token}"),
        Answer::Done { text } => say!("{text}"),
        Answer::Tokens { tokens } if as_json => json(&Listed {
            schema_version: SCHEMA_VERSION,
            items: tokens,
        })?,
        Answer::Tokens { tokens } => {
            let uses = |uses: Option<u32>| {
                uses.map_or_else(|| "any number".into(), |uses| uses.to_string())
            };
            let rows = tokens
                .into_iter()
                .map(|token| vec![token.id, duration(token.valid_s), uses(token.uses)]);
            table(&["TOKEN", "VALID FOR", "MACHINES"], rows);
        }
        other => return Err(unexpected(&other)),
    }

    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        for (text, seconds) in [
            ("1h", 3600),
            (" 30M ", 1800),
            ("2 days", 172_800),
            ("1h 30m", 5400),
        ] {
            assert_eq!(time(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "0s", "5", "an hour", "-1h"] {
            assert!(time(text).is_err(), "{text}");
        }
    }
}
