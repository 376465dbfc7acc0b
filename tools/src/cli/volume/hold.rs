//! Holds a snapshot while this process copies from it.
//!
//! A socket carries the hold, so a killed process leaves none behind. The copy outlives a restart
//! of the daemon, so this asks the next daemon again.

use crate::cli::cluster::CHANGE;
use daemon::control::Request;
use daemon::control::client::Client;
use daemon::control::transfer::Order;
use std::io::{ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The interval between two looks at the socket.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `None` if the daemon is away, or the snapshot is gone. The copy can still work, or
/// fails with a better reason.
fn ask(client: &Client, fs: &str, snapshot: &str) -> Option<UnixStream> {
    let (own, theirs) = UnixStream::pair().ok()?;
    own.set_nonblocking(true).ok()?;
    let request = Request::Transfer(Order::Hold {
        fs: fs.into(),
        snapshot: snapshot.into(),
    });
    client
        .call_with(request, Some(theirs.into()), CHANGE, drop)
        .ok()?;
    Some(own)
}

fn is_open(mut socket: &UnixStream) -> bool {
    socket
        .read(&mut [0])
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

pub(super) fn during<T>(client: &Client, fs: &str, snapshot: &str, work: impl FnOnce() -> T) -> T {
    let mut hold = ask(client, fs, snapshot);
    std::thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        let renew = move || {
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if !hold.as_ref().is_some_and(is_open) {
                    hold = ask(client, fs, snapshot);
                }
            }
        };
        let started = std::thread::Builder::new().spawn_scoped(scope, renew);
        if let Err(error) = started {
            tell!("warning: nothing keeps the snapshot from being deleted meanwhile: {error}");
        }
        work()
    })
}
