//! `EVAL`, `EVALSHA` and `SCRIPT`. The partition runs a script's commands, and an [`Interpreter`]
//! runs its Lua.
//!
//! Lua has allowed native code before, so the interpreter belongs in a process without privileges.
//! The partition trusts none of its messages.

mod lua;

pub use lua::serve;

use crate::commands::{Access, Call, is, unknown_subcommand};
use crate::partition::REPLY_BYTES_MAX;
use crate::reply::{OK, Outcome, Reply};
use crate::table::Effect;
use crate::{Command, numbers, parser};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::pin::Pin;

/// The depth limit of the tables that a script returns.
const DEPTH_MAX: usize = 32;

/// From the partition to the interpreter.
#[derive(Debug, Serialize, Deserialize)]
pub enum Input {
    /// Compile a source.
    Check(Bytes),
    /// Run a source with these keys and arguments.
    Run(Bytes, Vec<Bytes>, Vec<Bytes>),
    /// Continue with the reply to a command.
    Reply(Reply),
}

/// From the interpreter to the partition.
#[derive(Debug, Serialize, Deserialize)]
pub enum Output {
    /// The script runs this command.
    Command(Vec<Bytes>),
    /// The script has ended.
    Done(Vec<Token>),
    /// The script has met a limit, does not compile, or needs something that only Redis has.
    Failed(String),
}

/// A piece of a script's result. The result is flat, so that no message can make its reader
/// recurse.
#[derive(Debug, Serialize, Deserialize)]
pub enum Token {
    /// `nil` or `false`.
    Nil,
    /// A number.
    Integer(i64),
    /// A string.
    Bulk(Bytes),
    /// A table with the field `ok`.
    Status(String),
    /// A table with the field `err`, or a failure.
    Error(String),
    /// The start of a list.
    Open,
    /// Its end.
    Close,
}

/// Runs Lua.
pub trait Interpreter: Send {
    /// Sends a message, and waits for the next one. Fails if the script has exceeded its limits, or
    /// cannot run at all.
    fn exchange(
        &mut self,
        input: Input,
    ) -> Pin<Box<dyn Future<Output = Result<Output, String>> + Send + '_>>;
}

/// The name of a script.
fn sha1(source: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, source);
    digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn assemble(tokens: Vec<Token>) -> Option<Reply> {
    let mut lists = vec![Vec::new()];
    for token in tokens {
        let item = match token {
            Token::Nil => Reply::Nil,
            Token::Integer(number) => Reply::Integer(number),
            Token::Bulk(text) => Reply::Bulk(text),
            Token::Status(text) => Reply::Status(text.into()),
            Token::Error(text) => Reply::error(text),
            Token::Close => Reply::Array(lists.pop()?),
            Token::Open if lists.len() > DEPTH_MAX => return None,
            Token::Open => {
                lists.push(Vec::new());
                continue;
            }
        };
        lists.last_mut()?.push(item);
    }

    lists.pop()?.pop()
}

pub(crate) async fn run(
    mut call: Call<'_>,
    allowed: Access,
    scripts: &mut dyn Interpreter,
) -> Outcome {
    let words = call.words;
    let source = match (call.name, &words[1..]) {
        ("eval", [source, ..]) => Some(source.clone()),
        ("evalsha", [sha, ..]) => call
            .partition
            .table()
            .script(&sha.to_ascii_lowercase())
            .cloned(),
        (_, [what, source]) if is(what, "load") => {
            return load(&mut call, source, scripts).await.map(Reply::Bulk);
        }
        (_, [what, shas @ ..]) if is(what, "exists") && !shas.is_empty() => {
            let exists = |sha: &Bytes| {
                Reply::count(
                    call.partition
                        .table()
                        .script(&sha.to_ascii_lowercase())
                        .is_some(),
                )
            };
            return Ok(Reply::Array(shas.iter().map(exists).collect()));
        }
        (_, [what, ..]) if is(what, "flush") && allowed == Access::Reads => {
            return Err(call.partition.refusal());
        }
        (_, [what] | [what, _]) if is(what, "flush") => {
            call.partition.apply(Effect::FlushScripts);
            return Ok(OK);
        }
        _ => return Err(unknown_subcommand(words)),
    };

    let count = usize::try_from(numbers::whole(&words[2])?)
        .map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    let (keys, arguments) = words[3..]
        .split_at_checked(count)
        .ok_or_else(|| Reply::error("ERR Number of keys can't be greater than number of args"))?;
    let source =
        source.ok_or_else(|| Reply::error("NOSCRIPT No matching script. Please use EVAL."))?;
    if call.name == "eval" && allowed > Access::Reads {
        load(&mut call, &source, scripts).await?;
    }

    let point = call.partition.begin();
    let outcome = converse(
        &mut call,
        Input::Run(source, keys.into(), arguments.into()),
        allowed,
        scripts,
    )
    .await;
    call.partition.end(point, outcome.is_ok());
    outcome
}

/// Stores a script if it compiles, and returns its name.
async fn load(
    call: &mut Call<'_>,
    source: &Bytes,
    scripts: &mut dyn Interpreter,
) -> Outcome<Bytes> {
    let sha = Bytes::from(sha1(source));
    if call.partition.table().script(&sha).is_none() {
        if call.partition.allows() == Access::Reads {
            return Err(call.partition.refusal());
        }
        converse(call, Input::Check(source.clone()), Access::Reads, scripts).await?;
        call.partition
            .apply(Effect::Script(sha.clone(), source.clone()));
    }
    Ok(sha)
}

/// Runs the commands of a script until it ends. Its own error is a reply, and keeps its earlier
/// effects, as in Redis. An `Err` comes from this store, so the caller must take the effects back.
async fn converse(
    call: &mut Call<'_>,
    mut input: Input,
    allowed: Access,
    scripts: &mut dyn Interpreter,
) -> Outcome {
    let ceiling = call
        .partition
        .bytes_max
        .saturating_add(parser::REQUEST_BYTES_MAX as u64)
        .max(call.partition.bytes());
    let mut written = 0;
    let mut excess = None;
    let mut was_refused = false;
    loop {
        let command = match scripts.exchange(input).await.unwrap_or_else(Output::Failed) {
            Output::Command(words) => Command { db: call.db, words },
            Output::Failed(why) => return Err(Reply::error(format!("ERR {why}"))),
            Output::Done(tokens) => {
                return match excess.map_or(Ok(assemble(tokens)), Err)? {
                    None => Err(Reply::error("ERR the script's result is malformed")),
                    Some(error @ Reply::Error(_)) if was_refused => Err(error),
                    Some(reply) => Ok(reply),
                };
            }
        };
        let size = parser::size_of(&command.words);
        let admitted = call.partition.admit(&command, allowed, REPLY_BYTES_MAX);
        written += if admitted
            .as_ref()
            .is_ok_and(|spec| spec.access > Access::Reads)
        {
            size
        } else {
            0
        };

        if size > parser::REQUEST_BYTES_MAX || written > REPLY_BYTES_MAX {
            excess = Some(Reply::error(
                "ERR a script may write at most 64 MiB, in commands of at most 4 MiB",
            ));
        }

        was_refused |= admitted.is_err();
        // The interpreter cannot be stopped, so it gets the error for each further command.
        let spec = excess.clone().map_or(admitted, Err);
        let reply = spec.and_then(|spec| {
            call.partition
                .run_plain(spec, &command, (call.wall, REPLY_BYTES_MAX), allowed)
        });
        was_refused |= reply
            .as_ref()
            .is_err_and(|error| *error == call.partition.refusal());
        if call.partition.bytes() > ceiling {
            excess = Some(call.partition.refusal());
        }

        input = Input::Reply(reply.unwrap_or_else(|error| error));
    }
}
