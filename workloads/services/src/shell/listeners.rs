//! Listens for the clients of stores and troupes, and passes their connections on to the next
//! daemon.
//!
//! Invariant: the clients take at most a third of the daemon's descriptors.

use crate::catalog::listen_address::ListenAddress;
use crate::machine::{ClientServer, Connection};
use cluster::watch;
use kv::{Ending, Session};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

/// The number of clients on one node.
const CLIENTS_MAX: u64 = 10_000;
/// The number of connections that survive a restart. systemd keeps 4,096 descriptors for the
/// daemon.
const PASSED_MAX: usize = 3000;
/// How long a restart waits for the commands that are under way.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);
/// The pause between two looks at them, and after a failed `accept`.
const POLL: Duration = Duration::from_millis(5);
/// A connection ends some minutes after its client's machine has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(300);
/// The name of the file that describes the other descriptors. It changes with the encoding of a
/// session.
const INDEX: &str = "doors-1";

/// Descriptors with their names.
type Named = Vec<(String, OwnedFd)>;

/// A listener, or a connection with its encoded session.
type Socket = (ListenAddress, Option<Vec<u8>>, OwnedFd);

struct Shared {
    is_paused: watch::Sender<bool>,
    /// The sockets that rest during a pause.
    parked: Mutex<Vec<Socket>>,
    /// The number of listeners and connections.
    sockets: AtomicU64,
    last_client: AtomicU64,
}

/// Counts a socket while it exists.
struct Counted(Arc<Shared>);

impl Counted {
    fn new(shared: &Arc<Shared>) -> Counted {
        shared.sockets.fetch_add(1, Ordering::Relaxed);
        Counted(shared.clone())
    }

    async fn paused(&self) {
        let _ = self
            .0
            .is_paused
            .subscribe()
            .wait_for(|is_paused| *is_paused)
            .await;
    }

    /// Offers a socket to the next daemon. Returns if the restart has failed.
    async fn park(
        &self,
        listen_address: &ListenAddress,
        session: Option<Vec<u8>>,
        socket: impl AsFd,
    ) {
        self.0.parked.lock().extend(
            socket
                .as_fd()
                .try_clone_to_owned()
                .map(|fd| (listen_address.clone(), session, fd)),
        );
        let _ = self
            .0
            .is_paused
            .subscribe()
            .wait_for(|is_paused| !is_paused)
            .await;
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.sockets.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The task that accepts clients at an address, and a second descriptor of its listener.
struct Open(AbortHandle, OwnedFd);

impl Open {
    /// Frees the port at once. The task ends only later, and another service may want the port now.
    fn close(&self) {
        self.0.abort();
        let _ = socket2::SockRef::from(&self.1).shutdown(Shutdown::Both);
    }
}

/// The listeners of a daemon.
pub struct Listeners {
    shared: Arc<Shared>,
    open: Mutex<BTreeMap<ListenAddress, Open>>,
    inherited: Mutex<Vec<Socket>>,
}

/// The clients wait until this is dropped.
pub struct Paused(Arc<Shared>);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.is_paused.send_replace(false);
        self.0.parked.lock().clear();
    }
}

impl Listeners {
    pub(super) fn new() -> Listeners {
        let sockets = AtomicU64::new(0);
        let last_client = AtomicU64::new(0);
        let shared = Arc::new(Shared {
            is_paused: watch::Sender::new(false),
            parked: Mutex::default(),
            sockets,
            last_client,
        });
        Listeners {
            shared,
            open: Mutex::default(),
            inherited: Mutex::default(),
        }
    }

    /// Keeps the sockets of the previous daemon, until this one knows its listen addresses.
    pub fn inherit(&self, fds: Named) {
        let mut fds = BTreeMap::from_iter(fds);
        let mut read = || {
            let mut file = File::from(fds.remove(INDEX)?);
            let mut bytes = Vec::new();
            file.rewind()
                .and_then(|()| file.read_to_end(&mut bytes))
                .ok()?;
            postcard::from_bytes::<Vec<(ListenAddress, Option<Vec<u8>>)>>(&bytes).ok()
        };
        let all = read().unwrap_or_default().into_iter().enumerate();
        let with_fd = |(number, (listen_address, session))| {
            Some((
                listen_address,
                session,
                fds.remove(&format!("{INDEX}-{number}"))?,
            ))
        };
        *self.inherited.lock() = all.filter_map(with_fd).collect();
    }

    /// Lets the clients wait, and returns their sockets for the next daemon. A client whose command
    /// takes too long is left out.
    ///
    /// # Errors
    /// If the description cannot be written.
    pub async fn pause(&self) -> io::Result<(Paused, Named)> {
        let paused = Paused(self.shared.clone());
        let began = Instant::now();
        self.shared.is_paused.send_replace(true);
        while (self.shared.parked.lock().len() as u64) < self.shared.sockets.load(Ordering::Relaxed)
            && began.elapsed() < DRAIN_TIME_MAX
        {
            sleep(POLL).await;
        }

        let mut sockets = std::mem::take(&mut *self.shared.parked.lock());
        if sockets.is_empty() {
            return Ok((paused, Named::new()));
        }

        sockets.sort_by_key(|(_, session, _)| session.is_some());
        sockets.truncate(PASSED_MAX);
        let index = Vec::from_iter(
            sockets
                .iter()
                .map(|(listen_address, session, _)| (listen_address, session)),
        );
        let mut file = File::from(memfd_create(INDEX, MFdFlags::MFD_CLOEXEC)?);

        file.write_all(&postcard::to_vec(&index).map_err(io::Error::other)?)?;
        let fds = sockets
            .into_iter()
            .enumerate()
            .map(|(number, (.., fd))| (format!("{INDEX}-{number}"), fd));
        Ok((
            paused,
            [(INDEX.into(), file.into())]
                .into_iter()
                .chain(fds)
                .collect(),
        ))
    }

    /// See [`crate::Machine::listen`].
    pub(super) fn listen(
        &self,
        listen_addresses: &[ListenAddress],
        server: &Weak<dyn ClientServer>,
    ) -> Vec<Option<String>> {
        let mut open = self.open.lock();
        let mut inherited = std::mem::take(&mut *self.inherited.lock());
        let is_wanted = |listen_address: &ListenAddress| {
            listen_addresses
                .iter()
                .any(|own| own == listen_address || over_ipv6(own).as_ref() == Some(listen_address))
        };
        for (_, listen_address) in open
            .iter()
            .filter(|(listen_address, _)| !is_wanted(listen_address))
        {
            listen_address.close();
        }

        open.retain(|listen_address, _| is_wanted(listen_address));
        let mut ensure = |listen_address: &ListenAddress| {
            if !open.contains_key(listen_address) {
                let mut listener = None;
                let mut clients = Vec::new();
                for (_, session, fd) in inherited.extract_if(.., |(own, ..)| own == listen_address)
                {
                    match session {
                        None => listener = TcpListener::from_std(fd.into()).ok(),
                        Some(bytes) => clients.extend(
                            TcpStream::from_std(fd.into())
                                .ok()
                                .zip(postcard::from_bytes(&bytes).ok()),
                        ),
                    }
                }

                let listener = listener.map_or_else(|| bind(listen_address), Ok)?;
                let second = listener.as_fd().try_clone_to_owned()?;
                let task = accept(
                    Counted::new(&self.shared),
                    server.clone(),
                    listen_address.clone(),
                    listener,
                    clients,
                );
                open.insert(
                    listen_address.clone(),
                    Open(tokio::spawn(task).abort_handle(), second),
                );
            }
            io::Result::Ok(())
        };

        // A machine may have no IPv6.
        let both = |listen_address: &ListenAddress| {
            ensure(listen_address)
                .map(|()| drop(over_ipv6(listen_address).as_ref().map(&mut ensure)))
        };
        listen_addresses
            .iter()
            .map(both)
            .map(|opened| opened.err().map(|error| error.to_string()))
            .collect()
    }
}

/// The second address of `localhost`. Some clients try no other.
fn over_ipv6(listen_address: &ListenAddress) -> Option<ListenAddress> {
    (listen_address.address.ip() == Ipv4Addr::LOCALHOST).then(|| ListenAddress {
        address: (Ipv6Addr::LOCALHOST, listen_address.address.port()).into(),
        ..listen_address.clone()
    })
}

fn bind(listen_address: &ListenAddress) -> io::Result<TcpListener> {
    let socket = if listen_address.address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.bind(listen_address.address)?;
    socket.listen(1024)
}

/// Raises the limit of descriptors as far as the clients need it. Returns the number of clients
/// that it allows.
fn clients_max() -> u64 {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((1024, 1024));
    let wanted = (3 * CLIENTS_MAX).min(hard).max(soft);
    (setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).map_or(soft, |()| wanted) / 3)
        .min(CLIENTS_MAX)
}

/// Accepts the clients at an address. Their connections end with this task.
async fn accept(
    own: Counted,
    server: Weak<dyn ClientServer>,
    listen_address: ListenAddress,
    listener: TcpListener,
    inherited: Vec<(TcpStream, Session)>,
) {
    let most = clients_max();
    let mut clients = JoinSet::new();
    let shared = &own.0;
    let serve = |(stream, session)| {
        serve(
            Counted::new(shared),
            server.clone(),
            listen_address.clone(),
            stream,
            session,
        )
    };
    for client in inherited {
        clients.spawn(serve(client));
    }

    loop {
        tokio::select! {
            biased;
            () = own.paused() => own.park(&listen_address, None, &listener).await,
            Some(_) = clients.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if shared.sockets.load(Ordering::Relaxed) > most => {
                    let refusal = b"-ERR max number of clients reached\r\n";
                    let _ = socket2::SockRef::from(&stream).send(refusal);
                }
                Ok((stream, _)) => {
                    let _ = stream.set_nodelay(true);
                    let keep_alive = socket2::TcpKeepalive::new().with_time(KEEP_ALIVE);
                    let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keep_alive);
                    let id = shared.last_client.fetch_add(1, Ordering::Relaxed) + 1;
                    clients.spawn(serve((stream, Session::new(id))));
                }
                Err(_) => sleep(POLL).await,
            },
        }
    }
}

async fn serve(
    own: Counted,
    server: Weak<dyn ClientServer>,
    listen_address: ListenAddress,
    mut stream: TcpStream,
    mut session: Session,
) {
    let Some(server) = server.upgrade() else {
        return;
    };
    loop {
        let (mut reader, mut writer) = stream.split();
        let connection = Connection {
            reader: &mut reader,
            writer: &mut writer,
            session: &mut session,
        };
        let pause = Box::pin(own.paused());
        let ending = server
            .serve_client(&listen_address, connection, pause)
            .await;
        if !matches!(ending, Ending::Paused) {
            return;
        }
        let Ok(saved) = postcard::to_vec(&session) else {
            return;
        };

        own.park(&listen_address, Some(saved), &stream).await;
    }
}
