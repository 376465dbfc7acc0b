//! The daemon's end of the control socket.

use super::{AnswerLine, REQUEST_BYTES_MAX, Request, RequestLine, public_socket};
use crate::connection_limit::{ConnectionLimit, Ticket};
use cluster::BoxFuture;
use failure::{Context, Outcome, bail};
use linux::socket::Peer;
use node::Answers;
use reports::answer::Answer;
use reports::status::SCHEMA_VERSION;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

/// The maximum number of concurrent connections. Further clients wait, or take the place of idle
/// ones.
const CONNECTIONS_MAX: usize = 64;
/// How long a client may take to send its request.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// The maximum number of answers queued for a slow client.
const ANSWERS_QUEUED_MAX: usize = 64;

/// Handles control requests.
pub trait Handler: Send + Sync + 'static {
    /// Answers a request. [`Answer::is_last`] must hold for the last answer that it sends. The
    /// future is dropped when the client disconnects, so work that must not stop halfway needs a
    /// task of its own.
    fn handle(
        self: Arc<Self>,
        request: Request,
        peer: Peer,
        fd: Option<OwnedFd>,
        answers: Answers,
    ) -> BoxFuture<'static, ()>;
}

/// A listening control socket. It is removed when this is dropped.
pub struct Server {
    listener: UnixListener,
    path: PathBuf,
    public: bool,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Server {
    /// Listens on a socket. Replaces a socket that a dead daemon left. The caller must hold the
    /// lock on the state directory, so that no other daemon can be listening there.
    pub fn bind(path: &Path) -> Outcome<Server> {
        Server::listen(path, false)
    }

    /// Listens for all users, beside a control socket.
    pub(crate) fn bind_public(control: &Path) -> Outcome<Server> {
        Server::listen(&public_socket(control), true)
    }

    fn listen(path: &Path, public: bool) -> Outcome<Server> {
        let what = || format!("cannot listen on the control socket {}", path.display());
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).context(what)?;
        }
        match std::fs::remove_file(path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => bail!("{}: {e}", what()),
            _ => {}
        }

        let (short, _dir) = linux::socket::short_path(path).context(what)?;
        let listener = UnixListener::bind(short).context(what)?;
        std::fs::set_permissions(
            path,
            std::fs::Permissions::from_mode(if public { 0o666 } else { 0o600 }),
        )
        .context(what)?;
        Ok(Server {
            listener,
            path: path.to_path_buf(),
            public,
        })
    }

    /// Serves until the future is dropped.
    pub async fn run(&self, handler: Arc<impl Handler>) {
        let mut connection_limit = ConnectionLimit::new(CONNECTIONS_MAX);
        let mut tasks = tokio::task::JoinSet::new();
        loop {
            while tasks.try_join_next().is_some() {}
            match self.listener.accept().await {
                Ok((stream, _)) if !self.public && !is_privileged(&stream) => {}
                Ok((stream, _)) => drop(tasks.spawn(serve(
                    stream,
                    connection_limit.take().await,
                    self.public,
                    handler.clone(),
                ))),
                Err(e) => {
                    tracing::warn!("cannot accept a connection on the control socket: {e}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
}

fn is_privileged(stream: &UnixStream) -> bool {
    stream
        .peer_cred()
        .is_ok_and(|peer| peer.uid() == 0 || peer.uid() == nix::unistd::geteuid().as_raw())
}

/// The answer to a request that cannot be read. Serde tells only in words that it lacks a variant.
fn not_understood(why: &str) -> Answer {
    let is_unknown = why.starts_with("unknown variant");
    Answer::Error {
        message: format!("{}: {why}", super::NOT_UNDERSTOOD),
        cause: is_unknown.then_some(failure::Cause::UnknownRequest),
    }
}

async fn serve(
    mut stream: UnixStream,
    mut ticket: Ticket,
    public: bool,
    handler: Arc<impl Handler>,
) {
    let (request, fd) = match tokio::time::timeout(
        REQUEST_TIME_MAX,
        ticket.wait_for_client(read_request(&mut stream)),
    )
    .await
    {
        Ok(Ok(Ok(request))) => request,
        Ok(Ok(Err(e))) => {
            let refusal = not_understood(&e);
            let _ = ticket.wait_for_client(write(&mut stream, refusal)).await;
            return;
        }
        Ok(Err(_)) | Err(_) => return,
    };

    let peer = match Peer::of(&stream) {
        Ok(peer) => peer,
        Err(e) => return tracing::warn!("cannot identify a client of the control socket: {e}"),
    };
    let (sender, mut receiver) = mpsc::channel(ANSWERS_QUEUED_MAX);
    let mut work = handler.handle(request, peer, fd, sender);
    let mut working = true;
    loop {
        tokio::select! {
            biased;
            answer = receiver.recv() => {
                let Some(answer) = answer else { return };
                let last = answer.is_last();
                // Root may read slowly, for example through a pager.
                let writing = write(&mut stream, answer);
                let written = if public {
                    ticket.wait_for_client(writing).await.unwrap_or_else(Err)
                } else {
                    writing.await
                };
                if written.is_err() || last {
                    return;
                }
            }
            () = &mut work, if working => working = false,
            () = gone(&stream) => return,
        }
    }
}

/// Resolves when the client has closed its end.
async fn gone(stream: &UnixStream) {
    while stream
        .ready(Interest::READABLE)
        .await
        .is_ok_and(|ready| !ready.is_read_closed())
    {
        // Discard any bytes after the request, so that this loop does not spin.
        match stream.try_read(&mut [0; 512]) {
            Ok(0) => return,
            Err(e) if e.kind() != std::io::ErrorKind::WouldBlock => return,
            _ => {}
        }
    }
}

async fn write(stream: &mut UnixStream, answer: Answer) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(&AnswerLine {
        schema_version: SCHEMA_VERSION,
        answer,
    })?;
    line.push(b'\n');
    stream.write_all(&line).await
}

async fn read_request(stream: &mut UnixStream) -> Result<(Request, Option<OwnedFd>), String> {
    let mut line = Vec::new();
    let mut fds = Vec::new();
    let mut buffer = [0; 4096];
    while line.last() != Some(&b'\n') {
        // A plain read discards descriptors, so ordinary users cannot fill the daemon's table with
        // them.
        let read = if is_privileged(stream) {
            let received = stream
                .async_io(Interest::READABLE, || {
                    linux::socket::receive(&*stream, &mut buffer)
                })
                .await;
            received.map(|(count, received)| {
                fds.extend(received);
                count
            })
        } else {
            stream.read(&mut buffer).await
        };

        let n = read.map_err(|e| e.to_string())?;
        if n == 0 {
            return Err("it ended too soon".into());
        }

        line.extend_from_slice(buffer.get(..n).unwrap_or_default());
        if line.len() > REQUEST_BYTES_MAX {
            return Err("it is too long".into());
        }
    }

    let line: RequestLine = serde_json::from_slice(&line).map_err(|e| e.to_string())?;
    if line.schema_version != SCHEMA_VERSION {
        return Err(format!(
            "it has version {}, but this daemon speaks version {SCHEMA_VERSION}; use the pulsar \
             command that came with the daemon",
            line.schema_version
        ));
    }
    Ok((line.request, fds.into_iter().next()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::client::{Client, NoAnswer, QUICK};
    use std::io::Read;

    struct Echo;

    impl Handler for Echo {
        fn handle(
            self: Arc<Self>,
            request: Request,
            _: Peer,
            fd: Option<OwnedFd>,
            answers: Answers,
        ) -> BoxFuture<'static, ()> {
            Box::pin(async move {
                match request {
                    Request::Sync => std::future::pending().await,
                    _ => {
                        let progress = Answer::Progress {
                            text: "half".into(),
                            done: 1,
                            total: 2,
                        };
                        let _ = answers.send(progress).await;
                        let mut text = String::new();
                        if let Some(fd) = fd {
                            std::fs::File::from(fd).read_to_string(&mut text).unwrap();
                        }
                        let _ = answers.send(Answer::done(text)).await;
                    }
                }
            })
        }
    }

    #[test]
    fn calls_pass_descriptors_and_never_hang() {
        let dir = tempfile::tempdir().unwrap();
        // Longer than a socket address may be.
        let deep = dir.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&deep).unwrap();

        let path = deep.join("control.sock");
        let client = Client::new(&path);
        assert!(matches!(
            client.try_call(Request::Ping, QUICK),
            Err(NoAnswer::NotRunning(..))
        ));

        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let server = {
            let _inside = runtime.enter();
            Server::bind(&path).unwrap()
        };
        let task = runtime.spawn(async move { server.run(Arc::new(Echo)).await });
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );

        let file = dir.path().join("f");
        std::fs::write(&file, "hello").unwrap();
        let mut steps = 0;
        let fd = OwnedFd::from(std::fs::File::open(&file).unwrap());
        let answer = client.call_with(Request::Ping, Some(fd), QUICK, |_| steps += 1);
        assert_eq!((answer, steps), (Ok(Answer::done("hello")), 1));

        let frozen = client.try_call(Request::Sync, Duration::from_millis(50));
        assert!(matches!(frozen, Err(NoAnswer::TimedOut(_))));
        task.abort();
        let _ = runtime.block_on(task);
        assert!(!path.exists());
    }
}
