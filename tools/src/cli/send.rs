//! `pulsar send`, and the calls to the daemon that all commands about streams share.

use super::directories::{self, Past, Preference};
use super::{DaemonChoice, snapshot_names};
use crate::show::progress::Bar;
use clap::Args;
use daemon::control::Request;
use daemon::control::client::Client;
use daemon::control::transfer::Order;
use failure::{Cause, Context, EXIT_USAGE, Failure, Outcome};
use fs::transfer::record::Path;
use fs::transfer::{Exclusions, Scope};
use reports::answer::Answer;
use std::io::IsTerminal;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Component, PathBuf};
use std::time::Duration;

/// The idle timeout. The daemon reports its progress several times a second.
const SILENCE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Args)]
pub(super) struct SendArgs {
    /// The file system and its snapshot
    #[arg(value_name = "FS@SNAPSHOT", value_parser = source)]
    source: (String, String),
    /// Send only the changes since this snapshot, which the receiver has
    #[arg(short = 'i', long, value_name = "SNAPSHOT")]
    from: Option<String>,
    /// Send only this directory: a path from the root of the file system or below a mount, or
    /// FS:/PATH
    #[arg(long, value_name = "PATH")]
    dir: Option<PathBuf>,
    /// Continue a stream at the position that 'pulsar receive --state' prints
    #[arg(
        long,
        value_name = "POSITION",
        default_value_t = 0,
        hide_default_value = true
    )]
    resume: u64,
    /// Leave out a path like /scratch, or each name like '*.tmp'. It can be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Has no effect, because each stream has version 2
    // Window rc.4: its manual recommends this option.
    #[arg(long, hide = true, value_name = "VERSION", value_parser = clap::value_parser!(u32).range(1..=2))]
    format: Option<u32>,
}

fn source(text: &str) -> Result<(String, String), &'static str> {
    let parts = text
        .split_once('@')
        .filter(|(fs, snapshot)| !fs.is_empty() && !snapshot.is_empty());
    parts
        .map(|(fs, snapshot)| (fs.into(), snapshot.into()))
        .ok_or("write FS@SNAPSHOT, as in data@monday")
}

/// A path from the root of a file system.
pub(super) fn inner_path(path: &std::path::Path) -> Outcome<Path> {
    path.components()
        .try_fold(Path::default(), |above, step| match step {
            Component::Normal(name) => Ok(above.join(name.as_bytes())),
            Component::RootDir | Component::CurDir => Ok(above),
            _ => {
                Err(Failure::new(format!("write {} without '..'", path.display())).code(EXIT_USAGE))
            }
        })
}

pub(super) fn call(client: &Client, order: Order, fd: Option<OwnedFd>) -> Outcome<Answer> {
    Bar::call(
        client,
        Request::Transfer(order),
        fd,
        SILENCE,
        |bar, answer| match answer {
            Answer::Progress { text, done, total } if !text.is_empty() => {
                bar.show(&text, done, total.max(1))
            }
            _ => {}
        },
    )
}

/// Gives an order, and shows its progress.
pub(super) fn ask(client: &Client, order: Order) -> Outcome<Answer> {
    call(client, order, None)
}

/// Gives an order whose answer is a text.
pub(super) fn ask_text(client: &Client, order: Order) -> Outcome<String> {
    expect_answer!(ask(client, order)?, Answer::Done { text } => Ok(text))
}

/// Orders a stream, lets `read` take it, and returns the daemon's answer. If the daemon fails, its
/// reason counts, because the reader sees only a cut.
fn with_stream<T>(
    client: &Client,
    order: Order,
    read: impl FnOnce(&UnixStream) -> Outcome<T>,
) -> Outcome<Answer> {
    let (own, theirs) = UnixStream::pair().context(|| "cannot create a socket".into())?;
    std::thread::scope(|scope| {
        let sender = std::thread::Builder::new().spawn_scoped(scope, || {
            let sent = call(client, order, Some(theirs.into()));
            // A frozen daemon would keep its end open. The bytes that have arrived stay readable.
            let _ = own.shutdown(Shutdown::Read);
            sent
        });
        let sender = sender.context(|| "cannot start a thread".into())?;
        let read = read(&own);
        let _ = own.shutdown(Shutdown::Both);

        match sender
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        {
            Err(failure) if read.is_ok() || failure.cause != Some(Cause::ReaderGone) => {
                Err(failure)
            }
            sent => read.and(sent),
        }
    })
}

pub(super) fn run(place: &DaemonChoice, args: SendArgs) -> Outcome<u8> {
    if std::io::stdout().is_terminal() {
        let text = "a stream is not for a terminal; pipe it into 'pulsar receive DIR', or \
                    redirect it to a file";
        return Err(Failure::new(text).code(EXIT_USAGE));
    }

    let SendArgs {
        source: (fs, to),
        from,
        dir,
        resume: position,
        exclude,
        format: _,
    } = args;
    let from = from
        .map(|from| snapshot_names::within(&fs, &from))
        .transpose()?;
    let past = Past::Snapshots(std::slice::from_ref(&to));
    let scope = dir
        .map(|dir| directories::within(&place.client()?, &fs, &dir, Preference::Root, past))
        .transpose()?
        .map(|dir| Scope { dir, only: None });
    let usage = |text: String| Failure::new(text).code(EXIT_USAGE);
    let order = Order::SendSteps {
        fs,
        sides: (from, to),
        scope,
        exclude: Exclusions::new(&exclude).map_err(usage)?,
        position,
    };

    let answer = with_stream(&place.client()?, order, |stream| {
        // The standard output of Rust would split the stream at its newlines.
        let output = std::io::stdout()
            .as_fd()
            .try_clone_to_owned()
            .map(std::fs::File::from);
        let mut input = std::io::BufReader::with_capacity(256 << 10, stream);
        output
            .and_then(|mut output| std::io::copy(&mut input, &mut output))
            .context(|| "cannot write the stream".into())
    })?;

    // A script must not take a stream with gaps for a whole backup.
    expect_answer!(answer, Answer::Done { text } => {
        if text.is_empty() { Ok(0) } else { Err(Failure::new(text)) }
    })
}
