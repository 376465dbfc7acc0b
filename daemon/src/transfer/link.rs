//! Starts `pulsar receive` for a replication, on this machine or through ssh.
//!
//! Invariant: the host and the path stay text. Neither ssh nor the remote shell can take them for options or commands.

use node::failure::{Cause, Context, Failure, Outcome};
use node::report::names::show_name;
use std::path::Path;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{ChildStdin, Command};

/// The name under which the daemon starts its own program as `pulsar`.
pub const RECEIVER: &str = "pulsar-receiver";
/// With these options, ssh asks no questions, and ends within a minute after its peer has gone.
const SSH_OPTIONS: [&str; 4] = ["-oBatchMode=yes", "-oConnectTimeout=30", "-oServerAliveInterval=15", "-oServerAliveCountMax=4"];
/// The size limit of an address. The configuration holds it.
const ADDRESS_BYTES_MAX: usize = 1024;
/// The most output that counts. The report of a target with all its snapshots fits.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
/// The most error output that counts. The configuration holds it.
const ERROR_BYTES_MAX: usize = 600;
/// How long a receiver may take to explain why it has closed its input.
const LAST_WORDS_MAX: Duration = Duration::from_secs(5);

/// The target of a replication: `ssh://[USER@]HOST[:PORT]/PATH`, or an absolute path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The host with its user, and the port.
    remote: Option<(String, Option<u16>)>,
    path: String,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        let bad = |why: &str| format!("{why}; write ssh://[USER@]HOST[:PORT]/PATH, or an absolute path");
        if text.len() > ADDRESS_BYTES_MAX || text.contains(char::is_control) {
            return Err(bad("the target is too long, or has a control character"));
        }
        let (authority, path) = match text.strip_prefix("ssh://") {
            Some(rest) => {
                rest.find('/').map(|at| (Some(&rest[..at]), &rest[at..])).ok_or_else(|| bad("the target has no path"))?
            }
            None if text.starts_with('/') => (None, text),
            None => return Err(bad(&format!("{text:?} is no target"))),
        };
        let remote = authority.map(|authority| remote(authority).ok_or_else(|| bad(&format!("{authority:?} is no host"))));
        let path = format!("/{}", Vec::from_iter(path.split('/').filter(|name| !name.is_empty())).join("/"));
        Ok(Address { remote: remote.transpose()?, path })
    }
}

fn remote(authority: &str) -> Option<(String, Option<u16>)> {
    let (login, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((login, port)) => (login, Some(port.parse().ok()?)),
        None => (authority, None),
    };
    let is_word = |word: &str| {
        !word.is_empty() && !word.starts_with('-') && word.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    };
    let (user, host) = login.split_once('@').map_or((None, login), |(user, host)| (Some(user), host));
    let numbers = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_host = numbers.map_or(is_word(host), |numbers| numbers.parse::<std::net::Ipv6Addr>().is_ok());
    (is_host && user.is_none_or(is_word)).then(|| (login.into(), port))
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.remote {
            Some((login, Some(port))) => write!(f, "ssh://{login}:{port}{}", self.path),
            Some((login, None)) => write!(f, "ssh://{login}{}", self.path),
            None => f.write_str(&self.path),
        }
    }
}

impl Address {
    /// Whether every node can mean the same directory by it.
    pub fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// The command `pulsar receive` with some options. `config` has the settings of this node.
    pub(super) fn receiver(&self, ssh: Option<&str>, config: &Path, options: &[&str]) -> Command {
        let Some((login, port)) = &self.remote else {
            let mut command = Command::new("/proc/self/exe");
            command.arg0(RECEIVER).arg("--config").arg(config).arg("receive").args(options).arg(&self.path);
            return command;
        };
        let mut words = ssh.unwrap_or_default().split_whitespace();
        let mut command = Command::new(words.next().unwrap_or("ssh"));
        command.args(words).args(SSH_OPTIONS).args(port.map(|port| format!("-p{port}")));
        command.arg("--").arg(login.replace(['[', ']'], ""));
        command.args(["pulsar", "receive"]).args(options).arg(format!("'{}'", self.path.replace('\'', r"'\''")));
        command
    }
}

/// Reads to the end, and keeps the last bytes.
async fn tail(mut input: impl AsyncRead + Unpin, limit: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while input.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
        bytes.drain(..bytes.len().saturating_sub(limit));
    }
    bytes
}

/// What a receiver has printed.
#[derive(Debug)]
pub(super) struct Printed {
    pub(super) output: Vec<u8>,
    /// Its warnings, in one line.
    pub(super) warnings: String,
}

/// Runs a receiver while `feed` writes its input. It may take `patience` after that, and is killed then.
pub(super) async fn converse<T, F: Future<Output = Outcome<T>>>(
    mut command: Command,
    patience: Duration,
    feed: impl FnOnce(ChildStdin) -> F,
) -> Outcome<(T, Printed)> {
    let program = command.as_std().get_program().display().to_string();
    let what = || format!("cannot run {program}");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    // The receiver is no part of systemd's service.
    let mut child = command.env_remove("NOTIFY_SOCKET").spawn().context(what)?;
    let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
    let ((input, output), errors) = pipes.ok_or_else(|| Failure::new(what()))?;
    let mut ending =
        std::pin::pin!(async { tokio::join!(child.wait(), tail(output, OUTPUT_BYTES_MAX), tail(errors, ERROR_BYTES_MAX)) });
    let (mut feeding, mut ended) = (Box::pin(feed(input)), None);
    let fed = loop {
        tokio::select! {
            biased;
            fed = &mut feeding => break fed,
            end = &mut ending, if ended.is_none() => ended = Some(end),
        }
    };
    drop(feeding);
    if ended.is_none() {
        ended = tokio::time::timeout(if fed.is_ok() { patience } else { LAST_WORDS_MAX }, ending).await.ok();
    }
    let Some((status, output, errors)) = ended else {
        return fed.and(Err(Failure::new(format!("the receiver has not answered within {} s", patience.as_secs()))));
    };
    let lines = errors.split(|byte| b"\r\n".contains(byte)).filter(|line| !line.is_empty());
    let warnings = Vec::from_iter(lines.map(|line| show_name(line.strip_prefix(b"pulsar: ").unwrap_or(line)))).join("; ");
    let status = status.context(what)?;
    let said = if warnings.is_empty() {
        format!("the receiver has ended with {status}")
    } else {
        format!("the target says: {warnings}")
    };
    match fed {
        Ok(fed) if status.success() => Ok((fed, Printed { output, warnings })),
        Ok(_) | Err(Failure { cause: Some(Cause::ReaderGone), .. }) => Err(Failure::new(said)),
        // Either side can be the cause of the other's failure.
        Err(own) => Err(Failure::new(format!("{said} ({own})"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_cannot_be_options_or_commands() {
        let bad = [
            "ssh://-oX=y/p",
            "ssh://u@-h/p",
            "ssh://-u@h/p",
            "ssh://a;b/p",
            "ssh://$(x)/p",
            "ssh:///p",
            "ssh://h",
            "ssh://h:x/p",
        ];
        for text in bad.into_iter().chain(["h:/p", "copy", "/a\nb", "ssh://[x]/p", "ssh://::1/p"]) {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
        for text in ["/a b", "ssh://h/", "ssh://u@h.example:2222/p", "ssh://[::1]/p", "ssh://u@[::1]:22/p"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn the_remote_shell_keeps_the_path() {
        let path = "/a b/'$(echo x)';`echo y`\\\"*";
        let command = format!("ssh://h{path}").parse::<Address>().unwrap().receiver(None, Path::new(""), &[]);
        let quoted = command.as_std().get_args().last().unwrap().display().to_string();
        let shown = std::process::Command::new("sh").args(["-c", &format!("printf %s {quoted}")]).output().unwrap();
        assert_eq!(shown.stdout, path.as_bytes());
    }

    #[tokio::test]
    async fn a_hanging_receiver_ends_the_run() {
        let mut command = Command::new("sleep");
        command.arg("1000");
        let failure = converse(command, Duration::from_millis(10), async |_| Ok(())).await.unwrap_err();
        assert!(failure.message.contains("has not answered"), "{failure}");
    }
}
