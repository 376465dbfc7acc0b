//! Hands a message to the machine's `sendmail` or `curl`.
//!
//! Invariants:
//! - A URL reaches `curl` only through its standard input, so no list of processes shows it.
//! - A delivery ends in time even if its program cannot start, because the other nodes wait for it.
//! - A program that hangs is killed with its children.
//! - The programs get files in memory instead of pipes. A `sendmail` that leaves a child behind to
//!   deliver the mail would keep a pipe open, and its success would look like a hang.

use super::message::Message;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use reports::alerts::{Destination, DestinationKind};
use reports::names::show_name;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

/// How long a delivery may take.
pub(super) const DELIVERY_TIME_MAX: Duration = Duration::from_secs(20);
/// How much of a program's output is read.
const OUTPUT_BYTES_MAX: usize = 300;
/// A daemon that a user has started may lack these directories in its `PATH`.
const SENDMAIL_PLACES: [&str; 3] = ["sendmail", "/usr/sbin/sendmail", "/usr/lib/sendmail"];

/// These locks let a program whose start hangs take only one thread.
static STARTING_SENDMAIL: Mutex<()> = Mutex::const_new(());
static STARTING_CURL: Mutex<()> = Mutex::const_new(());

/// Why a delivery has failed.
#[derive(Clone, Debug)]
pub(super) struct Undelivered {
    /// The reason for all users. It has no part of the address.
    pub why: String,
    /// The program's own words, which only root may read.
    pub detail: String,
}

impl Undelivered {
    fn new(why: impl Into<String>) -> Undelivered {
        Undelivered {
            why: why.into(),
            detail: String::new(),
        }
    }

    /// The reason for root.
    pub(super) fn in_full(&self) -> String {
        match self.detail.as_str() {
            "" => self.why.clone(),
            detail => format!("{} ({detail})", self.why),
        }
    }
}

/// The end of a program.
struct Ended {
    status: ExitStatus,
    output: String,
    errors: String,
}

/// Returns when `sendmail` or the server has accepted the message. A ping ignores the message.
pub(super) async fn deliver(to: &Destination, message: &Message) -> Result<(), Undelivered> {
    // The destination may come from a file that somebody has edited.
    to.check().map_err(Undelivered::new)?;
    match to.recipient() {
        Some(recipient) => send_mail(recipient, message).await,
        None => call_url(to, message).await,
    }
}

async fn send_mail(recipient: &str, message: &Message) -> Result<(), Undelivered> {
    let mail = message.mail(recipient);
    for program in SENDMAIL_PLACES {
        let ended = match run(program, &["-i", recipient], &mail, &STARTING_SENDMAIL).await {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(not_run("sendmail", &error)),
            Ok(ended) => ended,
        };
        if ended.status.success() {
            return Ok(());
        }
        return Err(Undelivered {
            why: format!("sendmail has failed with {}", ended.status),
            detail: ended.errors,
        });
    }

    let why = "there is no sendmail; install a mail program, such as msmtp-mta or postfix";
    Err(Undelivered::new(why))
}

async fn call_url(to: &Destination, message: &Message) -> Result<(), Undelivered> {
    let config = curl_config(to, message);
    // `-q` must come first, and keeps root's `.curlrc` out.
    let ran = run("curl", &["-q", "--config", "-"], &config, &STARTING_CURL).await;
    let ended = ran.map_err(|error| not_run("curl", &error))?;
    let why = match ended.status.code() {
        Some(0) if ended.output.starts_with('2') => return Ok(()),
        Some(0) => format!("the server has answered with HTTP status {}", ended.output),
        Some(3) => "curl does not understand the URL".into(),
        Some(5 | 6) => "the name of the server or of the proxy does not resolve".into(),
        Some(7) => "the server cannot be reached".into(),
        Some(35 | 60 | 77) => "TLS has failed, or the server's certificate is not trusted".into(),
        _ => format!("curl has failed with {}", ended.status),
    };
    Err(Undelivered {
        why,
        detail: ended.errors,
    })
}

/// `curl` follows no redirection, which could hand the message to a stranger.
fn curl_config(to: &Destination, message: &Message) -> String {
    let mut options = vec![
        ("url", to.address.clone()),
        ("proto", "=http,https".into()),
        ("output", "/dev/null".into()),
        ("write-out", "%{http_code}".into()),
        ("user-agent", "pulsar".into()),
    ];
    match to.kind {
        DestinationKind::Text => {
            let priority = if message.is_urgent { "high" } else { "default" };
            options.extend([
                ("header", "Content-Type: text/plain; charset=utf-8".into()),
                ("header", format!("Title: {}", message.header_title())),
                ("header", format!("X-Priority: {priority}")),
                ("data-raw", message.plain()),
            ]);
        }
        DestinationKind::Json => options.extend([
            ("header", "Content-Type: application/json".into()),
            ("data-raw", message.json()),
        ]),
        DestinationKind::Mail | DestinationKind::Ping => {}
    }

    let mut config = String::from("silent\nshow-error\ngloboff\nheader = \"Expect:\"\n");
    for (option, value) in options {
        let value = value.replace('\\', "\\\\").replace('"', "\\\"");
        config += &format!("{option} = \"{}\"\n", value.replace('\n', "\\n"));
    }
    config
}

fn not_run(program: &str, error: &io::Error) -> Undelivered {
    let seconds = DELIVERY_TIME_MAX.as_secs();
    Undelivered::new(match error.kind() {
        ErrorKind::NotFound => format!("there is no {program}; install it"),
        ErrorKind::TimedOut => format!("{program} has not finished within {seconds} s"),
        _ => format!("cannot run {program}: {error}"),
    })
}

fn memory_file(contents: &str) -> io::Result<File> {
    let file = File::from(memfd_create("alert", MemfdFlags::CLOEXEC)?);
    file.write_all_at(contents.as_bytes(), 0)?;
    Ok(file)
}

fn first_line(file: &File) -> io::Result<String> {
    let mut bytes = [0; OUTPUT_BYTES_MAX];
    let length = file.read_at(&mut bytes, 0)?;
    let line = bytes[..length].split(|byte| *byte == b'\n').next();
    Ok(show_name(line.unwrap_or_default()))
}

/// The start waits for the system disk, which may hang. If the caller has given up by the time that
/// the program runs, the drop of the child kills it, so it delivers no old news.
async fn start(mut command: Command, starting: &'static Mutex<()>) -> io::Result<Child> {
    let turn = starting.lock().await;
    let spawn = move || {
        let _turn = turn;
        command.kill_on_drop(true).spawn()
    };
    tokio::task::spawn_blocking(spawn).await?
}

async fn run(
    program: &str,
    args: &[&str],
    input: &str,
    starting: &'static Mutex<()>,
) -> io::Result<Ended> {
    let end = Instant::now() + DELIVERY_TIME_MAX;
    let output = memory_file("")?;
    let errors = memory_file("")?;
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::from(memory_file(input)?))
        .stdout(output.try_clone()?)
        .stderr(errors.try_clone()?)
        .process_group(0);
    let mut child = timeout_at(end, start(command, starting)).await??;

    let Ok(status) = timeout_at(end, child.wait()).await else {
        // Nobody has reaped the child yet, so the group with its id is still its own.
        if let Some(pid) = child.id() {
            let _ = killpg(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
        }
        return Err(ErrorKind::TimedOut.into());
    };
    Ok(Ended {
        status: status?,
        output: first_line(&output)?,
        errors: first_line(&errors)?,
    })
}
