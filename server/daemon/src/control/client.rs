//! The command's end of the control socket. It waits at most [`QUICK`] longer than its caller
//! allows, even if the daemon is frozen.

use super::transfer::READER_GONE;
use super::{AnswerLine, NOT_UNDERSTOOD, Request, RequestLine, public_socket};
use crate::process::{self, Process};
use crate::settings::Settings;
use crate::stuck::is_stuck;
use failure::{Cause, Failure, Outcome};
use linux::look::{IfKnown, is_shortage};
use reports::answer::Answer;
use std::io::{BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

const TOO_OLD: &str = "the running pulsard is too old for this command; 'pulsar restart' starts \
                       the installed version";
const CUT_OFF: &str = "this node cannot reach the majority of its cluster; see 'pulsar status'. \
                       The command may still take effect when the node returns";
/// How long a request that needs no work may take.
pub const QUICK: Duration = Duration::from_secs(2);

/// Why there was no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoAnswer {
    /// The daemon is not running.
    #[error(
        "pulsard is not running on this machine (nothing listens on {0}: {1}); start it with \
         'systemctl start pulsard' or 'pulsar start'"
    )]
    NotRunning(String, String),
    /// The daemon is starting.
    #[error(
        "pulsard is starting: it is waiting for its disks or its address, or reading its disks' \
         logs; see 'journalctl -u pulsard'"
    )]
    Starting,
    /// Only root may use the socket.
    #[error("only root may use {0}; try with sudo")]
    NotAllowed(String),
    /// The request timed out.
    #[error(
        "pulsard did not answer within {0} s: it is frozen or the machine is overloaded; see its \
         log"
    )]
    TimedOut(u64),
    /// The connection broke.
    #[error("pulsard closed the connection before it answered: {0}; see its log")]
    Broken(String),
    /// This process could not send the request, which says nothing about the daemon.
    #[error("cannot ask pulsard, for lack of threads, descriptors or memory: {0}; try again")]
    Shortage(String),
}

impl From<NoAnswer> for Failure {
    fn from(e: NoAnswer) -> Failure {
        Failure::new(e.to_string())
    }
}

type Heard = Result<Answer, NoAnswer>;

/// A client of this machine's daemon.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    /// The daemon's PID files, if known.
    pid_files: Vec<PathBuf>,
}

impl Client {
    /// A client for a control socket.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Client {
            socket: socket.into(),
            pid_files: Vec::new(),
        }
    }

    /// A client for the daemon of a node.
    pub fn of(settings: &Settings) -> Self {
        Client {
            socket: settings.control.clone(),
            pid_files: process::pid_files(settings).into(),
        }
    }

    /// Sends a request and returns the last answer. Earlier answers go to `progress`. `idle` limits
    /// the wait for each answer.
    ///
    /// # Errors
    /// If there is no answer in time. An [`Answer::Error`] is turned into a `Failure`.
    pub fn call_with(
        &self,
        request: Request,
        fd: Option<OwnedFd>,
        idle: Duration,
        mut progress: impl FnMut(Answer),
    ) -> Outcome<Answer> {
        let answers = self.open(request, fd);
        loop {
            let heard = next(&answers, idle);
            // A daemon that waits for a majority is as silent as a frozen one.
            if matches!(heard, Err(NoAnswer::TimedOut(_))) && idle > QUICK && self.is_cut_off() {
                return Err(Failure::new(CUT_OFF));
            }

            match heard? {
                Answer::Error { message, cause } => return Err(Client::failure(message, cause)),
                answer if answer.is_last() => return Ok(answer),
                answer => progress(answer),
            }
        }
    }

    /// Sends a request and returns the answer.
    pub fn call(&self, request: Request, idle: Duration) -> Outcome<Answer> {
        self.call_with(request, None, idle, |_| {})
    }

    /// Sends a request whose answer the caller can do without. Returns `None` if the work takes
    /// longer than `limit`, and the daemon then drops it.
    ///
    /// # Errors
    /// If the daemon cannot be reached, or answers with an error.
    #[expect(clippy::disallowed_methods, reason = "the limit is in real time")]
    pub fn call_within(&self, request: Request, limit: Duration) -> Outcome<Option<Answer>> {
        let answers = self.open(request, None);
        let began = std::time::Instant::now();
        while let Some(left) = limit.checked_sub(began.elapsed()) {
            match next(&answers, left) {
                Err(NoAnswer::TimedOut(_)) => break,
                Err(error) => return Err(error.into()),
                Ok(Answer::Error { message, cause }) => {
                    return Err(Client::failure(message, cause));
                }
                Ok(answer) if answer.is_last() => return Ok(Some(answer)),
                Ok(_) => {}
            }
        }
        Ok(None)
    }

    /// Sends a request and returns the first answer.
    pub fn try_call(&self, request: Request, idle: Duration) -> Result<Answer, NoAnswer> {
        next(&self.open(request, None), idle)
    }

    /// Whether the daemon says that its node is outside the majority.
    pub fn is_cut_off(&self) -> bool {
        let heard = self.try_call(Request::Status, QUICK);
        matches!(heard, Ok(Answer::Status(status)) if !status.current)
    }

    /// Reads an [`Answer::Error`].
    pub fn failure(message: String, cause: Option<Cause>) -> Failure {
        let cause = cause.or_else(|| cause_in(&message));
        let message = match cause {
            Some(Cause::UnknownRequest) => TOO_OLD.into(),
            _ => message,
        };
        Failure {
            cause,
            ..Failure::new(message)
        }
    }

    /// Sends the request in a separate thread, because neither connecting nor reading has a time
    /// limit of its own.
    fn open(&self, request: Request, fd: Option<OwnedFd>) -> mpsc::Receiver<Heard> {
        let (sender, receiver) = mpsc::sync_channel(64);
        let Client { socket, pid_files } = self.clone();
        let refusal = sender.clone();
        let started = std::thread::Builder::new().spawn(move || {
            let Err(error) = converse(&socket, request, fd, &sender) else {
                return;
            };
            let starts = matches!(error, NoAnswer::NotRunning(..))
                && Process::named_by(&pid_files)
                    .if_known()
                    .is_some_and(|daemon| !is_stuck(daemon));
            let _ = sender.send(Err(if starts { NoAnswer::Starting } else { error }));
        });
        if let Err(error) = started {
            let _ = refusal.send(Err(NoAnswer::Shortage(error.to_string())));
        }
        receiver
    }
}

fn next(answers: &mpsc::Receiver<Heard>, idle: Duration) -> Heard {
    match answers.recv_timeout(idle) {
        Ok(answer) => answer,
        Err(mpsc::RecvTimeoutError::Timeout) => Err(NoAnswer::TimedOut(idle.as_secs())),
        Err(mpsc::RecvTimeoutError::Disconnected) => Err(NoAnswer::Broken("no answer".into())),
    }
}

fn converse(
    socket: &Path,
    request: Request,
    mut fd: Option<OwnedFd>,
    answers: &mpsc::SyncSender<Heard>,
) -> Result<(), NoAnswer> {
    let name = socket.display().to_string();
    let no_daemon = |e: std::io::Error| match e.kind() {
        std::io::ErrorKind::PermissionDenied => NoAnswer::NotAllowed(name.clone()),
        _ if is_shortage(&e) => NoAnswer::Shortage(e.to_string()),
        _ => NoAnswer::NotRunning(name.clone(), e.to_string()),
    };
    let broken = |e: std::io::Error| NoAnswer::Broken(e.to_string());
    let connect = |socket: &Path| {
        linux::socket::short_path(socket)
            .and_then(|(short, _dir)| UnixStream::connect(short))
            .map_err(no_daemon)
    };
    let public = public_socket(socket);
    let stream = match connect(socket) {
        Err(NoAnswer::NotAllowed(_)) if request.is_public() && public.exists() => connect(&public),
        other => other,
    }?;
    let mut line = serde_json::to_vec(&RequestLine::new(request))
        .map_err(|e| NoAnswer::Broken(e.to_string()))?;

    line.push(b'\n');
    let mut sent = 0;
    while let Some(rest) = line.get(sent..).filter(|r| !r.is_empty()) {
        sent += linux::socket::send(&stream, rest, fd.as_ref().map(AsFd::as_fd)).map_err(broken)?;
        fd = None;
    }

    for line in BufReader::new(stream).lines() {
        let line: AnswerLine = serde_json::from_str(&line.map_err(broken)?)
            .map_err(|e| NoAnswer::Broken(format!("cannot decode its answer: {e}")))?;
        let last = line.answer.is_last();
        if answers.send(Ok(line.answer)).is_err() || last {
            return Ok(());
        }
    }

    Err(NoAnswer::Broken("end of file".into()))
}

// Window rc.4: its daemon sends an error without the cause.
fn cause_in(message: &str) -> Option<Cause> {
    match message.split_once(": ")? {
        (READER_GONE, _) => Some(Cause::ReaderGone),
        (NOT_UNDERSTOOD, why) if why.starts_with("unknown variant") => Some(Cause::UnknownRequest),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(answer: serde_json::Value) -> Failure {
        match serde_json::from_value(answer).unwrap() {
            Answer::Error { message, cause } => Client::failure(message, cause),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_cause_crosses_the_socket() {
        let failure = Failure::new("any words").caused_by(Cause::ReaderGone);
        assert_eq!(read(json!(Answer::from(failure.clone()))), failure);

        let newer = json!({ "error": { "message": "any words", "cause": "later" } });
        assert_eq!(read(newer).cause, Some(Cause::Other));
    }

    // Window rc.4: its daemon sends an error without the cause.
    #[test]
    fn sentences_of_rc4_have_causes() {
        let of = |message: &str| read(json!({ "error": { "message": message } }));
        let unknown = serde_json::from_str::<Request>(r#""later""#).unwrap_err();

        let gone = of("the receiver has gone: Broken pipe (os error 32)");
        assert_eq!(gone.cause, Some(Cause::ReaderGone));
        let too_old = Failure::new(TOO_OLD).caused_by(Cause::UnknownRequest);
        let refusal = format!("pulsard did not understand the request: {unknown}");
        assert_eq!(of(&refusal), too_old);

        for message in [
            &format!("cannot read catalog in file system pulsar.services: {unknown}"),
            "pulsard did not understand the request: it is too long",
        ] {
            assert_eq!(of(message), Failure::new(message));
        }
    }
}
