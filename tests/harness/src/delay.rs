//! A switch in user space that delays each frame. It needs no `netem`, which small kernels lack.
//!
//! It takes the place of the bridge in the namespace of a `pulsar dev up --netns` cluster, until it
//! is dropped.

use crate::cluster::clock;
use nix::libc;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockType};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

const BRIDGE: &str = "switch";
/// Each frame begins with a header that describes its offloads. With it, a frame can hold 64 KiB.
const HEADER: usize = 10;
const FRAME_MAX: usize = 1 << 17;
const QUEUE_MAX: usize = 4096;
const SOCKET_BYTES: libc::c_int = 64 << 20;
const IDLE: Duration = Duration::from_millis(100);
/// These are options of `packet(7)`.
const PACKET_VNET_HDR: libc::c_int = 15;
const PACKET_IGNORE_OUTGOING: libc::c_int = 23;

/// Delays the frames between the nodes while it exists.
pub struct Switch {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Takes over the bridge in a network namespace.
    ///
    /// # Errors
    /// If the delay is out of range, or the namespace has no such bridge.
    pub fn start(namespace: &Path, round_trip_ms: f64) -> Result<Switch, String> {
        if !(0.0..=100.0).contains(&round_trip_ms) {
            return Err("--delay takes a number from 0 to 100".into());
        }

        let failed =
            |e: io::Error| format!("cannot delay the frames in {}: {e}", namespace.display());
        let file = File::open(namespace).map_err(failed)?;
        let one_way = Duration::from_secs_f64(round_trip_ms / 2e3);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (tell, started) = mpsc::channel();
        let stop = is_stopped.clone();
        let thread = std::thread::spawn(move || match take_over(&file) {
            Ok(ports) => {
                let _ = tell.send(Ok(()));
                forward(&ports, one_way, &stop);
                if let Err(e) = ip(&["link", "set", BRIDGE, "up"]) {
                    eprintln!("cannot restore the bridge: {e}");
                }
            }
            Err(e) => drop(tell.send(Err(e))),
        });

        started
            .recv()
            .map_err(io::Error::other)
            .and_then(|started| started)
            .map_err(failed)?;
        Ok(Switch {
            is_stopped,
            thread: Some(thread),
        })
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

fn ip(args: &[&str]) -> io::Result<String> {
    let output = Command::new("ip").args(args).output()?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(io::Error::other(text(&output.stderr)))
    }
}

/// Moves this thread into the namespace, opens the bridge's ports, and stops the bridge.
fn take_over(namespace: &File) -> io::Result<Vec<OwnedFd>> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    nix::sys::prctl::set_timerslack(1)?;
    let links = ip(&["-oneline", "link", "show", "master", BRIDGE])?;
    let indexes = links
        .lines()
        .filter_map(|line| line.split(':').next()?.parse().ok());
    let ports = indexes.map(open_port).collect::<io::Result<_>>()?;
    restore_after_this_thread()?;
    ip(&["link", "set", BRIDGE, "down"])?;
    Ok(ports)
}

/// Starts a process that restores the bridge if a signal ends this program. The nodes would stay
/// cut off otherwise.
fn restore_after_this_thread() -> io::Result<()> {
    let script = format!("trap 'ip link set {BRIDGE} up; exit' TERM; while :; do sleep 0.2; done");
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "TERM", "sh", "-c", &script])
        .process_group(0)
        .stdout(Stdio::null())
        .spawn()
        .map(drop)
}

fn open_port(index: libc::c_int) -> io::Result<OwnedFd> {
    let port = socket::socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    let options = [
        (libc::SOL_PACKET, PACKET_VNET_HDR, 1),
        (libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, 1),
        (libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, SOCKET_BYTES),
        (libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, SOCKET_BYTES),
    ];

    for (level, name, value) in options {
        // SAFETY: the kernel reads one `int`, and `value` is one.
        nix::errno::Errno::result(unsafe {
            libc::setsockopt(port.as_raw_fd(), level, name, (&raw const value).cast(), 4)
        })?;
    }

    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: index,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };

    // SAFETY: the kernel reads the address, and the length is its size.
    let bound = unsafe {
        libc::bind(
            port.as_raw_fd(),
            (&raw const address).cast(),
            size_of_val(&address) as u32,
        )
    };
    nix::errno::Errno::result(bound)?;
    Ok(port)
}

fn forward(ports: &[OwnedFd], one_way: Duration, is_stopped: &AtomicBool) {
    let mut queue: VecDeque<(Duration, usize, Vec<u8>)> = VecDeque::new();
    let mut buffer = vec![0; FRAME_MAX];
    let mut addresses = vec![[0; 6]; ports.len()];
    let mut polled: Vec<PollFd> = ports
        .iter()
        .map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN))
        .collect();
    while !is_stopped.load(Ordering::Relaxed) {
        let wait = queue
            .front()
            .map_or(IDLE, |(due, ..)| due.saturating_sub(clock()));
        let _ = ppoll(&mut polled, Some(wait.into()), None);
        for (from, port) in ports
            .iter()
            .enumerate()
            .filter(|(from, _)| polled[*from].any() == Some(true))
        {
            while queue.len() < QUEUE_MAX
                && let Ok(length) =
                    socket::recv(port.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)
            {
                addresses[from].copy_from_slice(&buffer[HEADER + 6..HEADER + 12]);
                queue.push_back((clock() + one_way, from, buffer[..length].to_vec()));
            }
        }

        let now = clock();
        for (_, from, frame) in queue.drain(..queue.partition_point(|(due, ..)| *due <= now)) {
            let known = addresses
                .iter()
                .position(|address| frame.get(HEADER..HEADER + 6) == Some(address));
            for to in
                (0..ports.len()).filter(|to| *to != from && known.is_none_or(|known| known == *to))
            {
                // A switch may drop frames.
                let _ = socket::send(ports[to].as_raw_fd(), &frame, MsgFlags::empty());
            }
        }
    }
}
