//! Starts `pulsar receive` for a replication, on this machine or through ssh.
//!
//! Invariant: the host and the path stay text. Neither ssh nor the remote shell can take them for
//! options or commands.

use failure::{Cause, Context, Failure, Outcome, bail};
use fs::transfer::step::Wants;
use reports::names::show_name;
use reports::preview::TargetPreview;
use reports::transfer::{TargetFailure, TargetReport};
use std::path::PathBuf;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{ChildStdin, Command};

/// The name under which the daemon starts its own program as `pulsar`.
pub const RECEIVER: &str = "pulsar-receiver";
/// With these options, ssh asks no questions, and ends within a minute after its peer has gone. It
/// prints no banner, and ignores a terminal and a command in root's settings.
const SSH_OPTIONS: [&str; 7] = [
    "-oBatchMode=yes",
    "-oConnectTimeout=30",
    "-oServerAliveInterval=15",
    "-oServerAliveCountMax=4",
    "-oLogLevel=ERROR",
    "-oRemoteCommand=none",
    "-T",
];
/// How long a target may take to report its state.
const STATE_TIME_MAX: Duration = Duration::from_secs(60);
/// How long a target may take to list what it lacks.
const LACKS_TIME_MAX: Duration = Duration::from_secs(15 * 60);
/// How long a change of a role, or a drop, may take. It includes a last run, or the last step of
/// one.
const ROLE_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// The size limit of an address. The configuration holds it.
const ADDRESS_BYTES_MAX: usize = 1024;
/// The most output that counts. The list of all that a target lacks fits.
const OUTPUT_BYTES_MAX: usize = 256 << 20;
/// The most error output that counts. The configuration holds it.
const ERROR_BYTES_MAX: usize = 600;
/// How long a receiver may take to explain why it has closed its input.
const LAST_WORDS_MAX: Duration = Duration::from_secs(5);

/// The target of a replication: `[USER@]HOST:/PATH`, `ssh://[USER@]HOST[:PORT]/PATH`, or an
/// absolute path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The host with its user, and the port.
    remote: Option<(String, Option<u16>)>,
    path: String,
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        let bad = |why: &str| {
            format!(
                "{why}; write [USER@]HOST:/PATH, ssh://[USER@]HOST[:PORT]/PATH, or an absolute path"
            )
        };
        if text.len() > ADDRESS_BYTES_MAX || text.contains(char::is_control) {
            return Err(bad("the target is too long, or has a control character"));
        }

        let (authority, path) = match text.strip_prefix("ssh://") {
            Some(rest) => rest
                .find('/')
                .map(|at| (Some(&rest[..at]), &rest[at..]))
                .ok_or_else(|| bad("the target has no path"))?,
            None if text.starts_with('/') => (None, text),
            None => match text.find(":/").map(|at| (&text[..at], &text[at + 1..])) {
                // Another scheme is no host.
                Some((login, path)) if !path.starts_with("//") => (Some(login), path),
                _ => return Err(bad(&format!("{text:?} is no target"))),
            },
        };

        let remote = authority.map(|authority| {
            remote(authority).ok_or_else(|| bad(&format!("{authority:?} is no host")))
        });
        let path = format!(
            "/{}",
            Vec::from_iter(path.split('/').filter(|name| !name.is_empty())).join("/")
        );
        Ok(Address {
            remote: remote.transpose()?,
            path,
        })
    }
}

fn remote(authority: &str) -> Option<(String, Option<u16>)> {
    let (login, port) = match authority
        .rsplit_once(':')
        .filter(|_| !authority.ends_with(']'))
    {
        Some((login, port)) => (login, Some(port.parse().ok()?)),
        None => (authority, None),
    };
    let is_word = |word: &str| {
        !word.is_empty()
            && !word.starts_with('-')
            && word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    };
    let (user, host) = login
        .split_once('@')
        .map_or((None, login), |(user, host)| (Some(user), host));
    let numbers = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_host = numbers.map_or(is_word(host), |numbers| {
        numbers.parse::<std::net::Ipv6Addr>().is_ok()
    });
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
}

/// The way to a target.
pub(super) struct Link {
    pub(super) address: Address,
    /// The command that replaces `ssh`.
    pub(super) ssh: Option<String>,
    /// The program that replaces `pulsar` on the other machine.
    pub(super) program: Option<String>,
    /// The file with this node's settings.
    pub(super) config: PathBuf,
}

fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Reads the report of a receiver. It skips the lines that a login script has printed before.
pub(super) fn read_report<T: serde::de::DeserializeOwned>(output: &[u8]) -> Outcome<T> {
    let start = output
        .windows(2)
        .position(|pair| pair == b"\n{")
        .filter(|_| !output.starts_with(b"{"))
        .unwrap_or(0);
    serde_json::from_slice(&output[start..])
        .context(|| "cannot read the target's state; its login must print nothing".into())
}

impl Link {
    /// This program as the command `pulsar` of this node.
    fn own_program(&self) -> Command {
        let mut command = Command::new("/proc/self/exe");
        command.arg0(RECEIVER).arg("--config").arg(&self.config);
        command
    }

    /// The command `pulsar receive` with some options.
    pub(super) fn receiver(&self, options: &[&str]) -> Command {
        let Some((login, port)) = &self.address.remote else {
            let mut command = self.own_program();
            command.arg("receive").args(options).arg(&self.address.path);
            return command;
        };

        let mut words = self.ssh.as_deref().unwrap_or_default().split_whitespace();
        let mut command = Command::new(words.next().unwrap_or("ssh"));
        command
            .args(words)
            .args(SSH_OPTIONS)
            .args(port.map(|port| format!("-p{port}")));
        command.arg("--").arg(login.replace(['[', ']'], "")).arg(
            self.program
                .as_deref()
                .map_or_else(|| "pulsar".into(), quote),
        );
        command
            .arg("receive")
            .args(options)
            .arg(quote(&self.address.path));
        command
    }

    /// Asks the target what it has. All work with a target begins here.
    pub(super) async fn state(&self) -> Outcome<TargetReport> {
        let printed = listen(self.receiver(&["--state", "--json"]), STATE_TIME_MAX).await?;
        let report: TargetReport = read_report(&printed)?;
        // This field has come with 1.0.0-rc.4.
        if !report.keeps_when_torn {
            bail!("its pulsar is older than 1.0.0-rc.4; upgrade pulsar on the target");
        }
        Ok(report)
    }

    pub(super) async fn lacks(&self) -> Outcome<Wants> {
        read_report(&listen(self.receiver(&["--lacks"]), LACKS_TIME_MAX).await?)
    }

    /// Asks for the target's changes since a snapshot, or for all its files.
    pub(super) async fn preview(&self, common_uuid: Option<String>) -> Outcome<TargetPreview> {
        let mut options = vec!["--preview"];
        if let Some(uuid) = &common_uuid {
            options.extend(["--since", uuid]);
        }
        read_report(&listen(self.receiver(&options), ROLE_TIME_MAX).await?)
    }

    /// Tells the target a new interval. If that fails, the next run tells it.
    pub(super) async fn tell_interval(&self, every_s: u64) {
        let receiver = self.receiver(&["--state", "--every-s", &every_s.to_string()]);
        if let Err(why) = listen(receiver, STATE_TIME_MAX).await {
            tracing::debug!("cannot tell {} its interval: {why}", self.address);
        }
    }

    /// Drops the stream that the target has in part, and returns its state after that.
    pub(super) async fn drop_partial(&self) -> Outcome<TargetReport> {
        read_report(&listen(self.receiver(&["--drop", "--json"]), ROLE_TIME_MAX).await?)
    }

    /// Makes the target a replica, and returns its state after that.
    pub(super) async fn demote(&self) -> Outcome<TargetReport> {
        read_report(
            &listen(
                self.receiver(&["--demote", "--state", "--json"]),
                ROLE_TIME_MAX,
            )
            .await?,
        )
    }

    /// Promotes a replica of this cluster. Its last step writes through a mount, so the daemon
    /// cannot take it.
    pub(super) async fn promote(&self, fs: &str) -> Outcome<String> {
        let mut command = self.own_program();
        command.args(["replicate", "promote", fs]);
        let output = listen(command, ROLE_TIME_MAX)
            .await
            .context(|| format!("cannot promote {fs}"))?;
        Ok(String::from_utf8_lossy(&output).trim().into())
    }
}

/// Runs a command without input, and returns its output.
async fn listen(command: Command, patience: Duration) -> Outcome<Vec<u8>> {
    converse(command, patience, |_| async { Ok(()) })
        .await
        .map(|((), printed)| printed.output)
}

/// Reads to the end, and keeps the last bytes.
async fn tail(mut input: impl AsyncRead + Unpin, limit: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while input.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
        if bytes.len() > limit + limit / 4 {
            bytes.drain(..bytes.len() - limit);
        }
    }
    bytes.drain(..bytes.len().saturating_sub(limit));
    bytes
}

/// The output of a receiver.
#[derive(Debug)]
pub(super) struct Printed {
    pub(super) output: Vec<u8>,
    /// Its warnings, in one line.
    pub(super) warnings: String,
}

/// Runs a receiver while `feed` writes its input. It may take `patience` after that, and is killed
/// then.
pub(super) async fn converse<T, F: Future<Output = Outcome<T>>>(
    mut command: Command,
    patience: Duration,
    feed: impl FnOnce(ChildStdin) -> F,
) -> Outcome<(T, Printed)> {
    let program = command.as_std().get_program().display().to_string();
    let what = || format!("cannot run {program}");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);

    // The receiver is no part of systemd's service.
    let mut child = command.env_remove("NOTIFY_SOCKET").spawn().context(what)?;
    let pipes = child
        .stdin
        .take()
        .zip(child.stdout.take())
        .zip(child.stderr.take());
    let ((input, output), errors) = pipes.ok_or_else(|| Failure::new(what()))?;
    let mut ending = std::pin::pin!(async {
        tokio::join!(
            child.wait(),
            tail(output, OUTPUT_BYTES_MAX),
            tail(errors, ERROR_BYTES_MAX)
        )
    });
    let mut feeding = Box::pin(feed(input));
    let mut ended = None;
    let fed = loop {
        tokio::select! {
            biased;
            fed = &mut feeding => break fed,
            end = &mut ending, if ended.is_none() => ended = Some(end),
        }
    };

    drop(feeding);
    if ended.is_none() {
        ended = tokio::time::timeout(
            if fed.is_ok() {
                patience
            } else {
                LAST_WORDS_MAX
            },
            ending,
        )
        .await
        .ok();
    }

    let Some((status, output, errors)) = ended else {
        return fed.and(Err(Failure::new(format!(
            "the receiver has not answered within {} s",
            patience.as_secs()
        ))));
    };

    let lines = errors
        .split(|byte| b"\r\n".contains(byte))
        .filter(|line| !line.is_empty());
    let warnings =
        Vec::from_iter(lines.map(|line| show_name(line.strip_prefix(b"pulsar: ").unwrap_or(line))))
            .join("; ");
    let status = status.context(what)?;
    let said = if warnings.is_empty() {
        format!("the receiver has ended with {status}")
    } else {
        format!("the target says: {warnings}")
    };

    // Any other cause would seem to be one of this site.
    if !status.success()
        && let Ok(TargetFailure { cause, remedy, .. }) = read_report(&output)
        && cause == Cause::TargetFull
    {
        return Err(Failure {
            remedy,
            ..Failure::new(said).caused_by(cause)
        });
    }

    match fed {
        Ok(fed) if status.success() => Ok((fed, Printed { output, warnings })),
        Ok(_)
        | Err(Failure {
            cause: Some(Cause::ReaderGone),
            ..
        }) => Err(Failure::new(said)),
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

        for text in bad.into_iter().chain([
            "h:p",
            "-h:/p",
            "a;b:/p",
            "sftp://h/p",
            "copy",
            "/a\nb",
            "ssh://[x]/p",
            "ssh://::1/p",
        ]) {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }

        for text in [
            "/a b",
            "ssh://h/",
            "ssh://u@h.example:2222/p",
            "ssh://[::1]/p",
            "ssh://u@[::1]:22/p",
        ] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }

        assert_eq!(
            ["u@h:/p", "[::1]:/p"].map(str::parse::<Address>),
            ["ssh://u@h/p", "ssh://[::1]/p"].map(str::parse)
        );
    }

    #[test]
    fn the_remote_shell_keeps_the_path() {
        let path = "/a b/'$(echo x)';`echo y`\\\"*";
        let command = Link {
            address: format!("ssh://h{path}").parse().unwrap(),
            ssh: None,
            program: None,
            config: PathBuf::new(),
        }
        .receiver(&[]);
        let quoted = command
            .as_std()
            .get_args()
            .last()
            .unwrap()
            .display()
            .to_string();
        let shown = std::process::Command::new("sh")
            .args(["-c", &format!("printf %s {quoted}")])
            .output()
            .unwrap();
        assert_eq!(shown.stdout, path.as_bytes());
    }

    #[test]
    fn a_greeting_hides_no_report() {
        let report = serde_json::to_string_pretty(&TargetReport::default()).unwrap();
        for greeting in ["", "Welcome {all}\n\n"] {
            assert_eq!(
                read_report(format!("{greeting}{report}").as_bytes()),
                Ok(TargetReport::default())
            );
        }
    }

    #[tokio::test]
    async fn a_receiver_sends_its_cause() {
        let printed = r#"{"schema_version":1,"cause":"target_full","remedy":"; try that"}"#;
        let script = format!("echo '{printed}'; echo 'pulsar: any words; try that' >&2; exit 1");
        let mut command = Command::new("sh");
        command.args(["-c", &script]);

        let failure = listen(command, STATE_TIME_MAX).await.unwrap_err();
        assert_eq!(failure.cause, Some(Cause::TargetFull));
        assert_eq!(failure.without_remedy(), "the target says: any words");
    }

    #[tokio::test]
    async fn a_hanging_receiver_ends_the_run() {
        let mut command = Command::new("sleep");
        command.arg("1000");
        let failure = converse(command, Duration::from_millis(10), async |_| Ok(()))
            .await
            .unwrap_err();
        assert!(failure.message.contains("has not answered"), "{failure}");
    }
}
