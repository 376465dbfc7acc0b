//! Serves gRPC on a Unix socket. Each connection and each call has a thread, so a mount that hangs
//! delays no other call.

use super::http2::{Call, Code, Connection, Status};
use crate::Context;
use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

/// The kubelet opens one connection for each call. A process has 1,024 descriptors by default.
const CONNECTIONS_MAX: usize = 400;
/// The kubelet waits two minutes for an answer.
const SILENCE: Duration = Duration::from_secs(180);

/// Answers a method's request.
pub(super) type Service = dyn Fn(&str, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync;

/// A socket that answers calls. Dropping it removes the socket.
pub(super) struct Server {
    path: PathBuf,
    identity: (u64, u64),
    listener: Arc<UnixListener>,
}

impl Server {
    pub(super) fn start(path: &Path, service: Arc<Service>) -> crate::Result<Server> {
        let listener = Arc::new(crate::socket::listen(path)?);
        let what = || format!("cannot serve {}", path.display());
        let server = Server {
            path: path.into(),
            identity: identity(path).context(what)?,
            listener: listener.clone(),
        };
        thread::Builder::new()
            .spawn(move || accept(&listener, &service))
            .context(what)?;
        Ok(server)
    }

    /// Whether its path still leads to it. A reset of the kubelet empties the directory.
    pub(super) fn is_reachable(&self) -> bool {
        identity(&self.path).is_ok_and(|found| found == self.identity)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.is_reachable() {
            let _ = fs::remove_file(&self.path);
        }
        let _ =
            nix::sys::socket::shutdown(self.listener.as_raw_fd(), nix::sys::socket::Shutdown::Both);
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::symlink_metadata(path).map(|found| (found.dev(), found.ino()))
}

fn accept(listener: &UnixListener, service: &Arc<Service>) {
    // The thread of each connection holds a reference, so their count is that of the connections.
    let open = Arc::new(());
    for socket in listener.incoming() {
        match socket {
            Ok(socket) if Arc::strong_count(&open) <= CONNECTIONS_MAX => {
                let service = service.clone();
                let open = open.clone();
                let _ = thread::Builder::new().spawn(move || {
                    let _ = converse(&socket, &*service);
                    drop(open);
                });
            }
            Ok(_) => {}
            // The server has shut the socket down.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(_) => thread::sleep(Duration::from_millis(100)),
        }
    }
}

/// Returns when the client has left, and all its calls have ended.
fn converse(mut socket: &UnixStream, service: &Service) -> io::Result<()> {
    socket.set_read_timeout(Some(SILENCE))?;
    socket.set_write_timeout(Some(SILENCE))?;
    let connection = Mutex::new(Connection::new());
    let writer = socket;
    let flush = |connection: &mut Connection| { writer }.write_all(&connection.take_output());
    let finish = |stream, answer| {
        let mut connection = connection.lock();
        connection.answer(stream, answer);
        flush(&mut connection)
    };

    thread::scope(|scope| {
        let mut buffer = [0; 4096];
        while let len @ 1.. = socket.read(&mut buffer)? {
            let mut locked = connection.lock();
            let calls = locked.receive(&buffer[..len]);
            flush(&mut locked)?;
            drop(locked);

            let calls = calls.map_err(|_| io::ErrorKind::InvalidData)?;
            for Call {
                stream,
                method,
                request,
            } in calls
            {
                let work = move || finish(stream, service(&method, &request));
                if let Err(error) = thread::Builder::new().spawn_scoped(scope, work) {
                    let text = format!("the driver cannot start a thread: {error}");
                    finish(stream, Err(Status(Code::Aborted, text)))?;
                }
            }
        }

        Ok(())
    })
}
