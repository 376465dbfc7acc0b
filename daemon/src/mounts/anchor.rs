//! `pulsar-anchor`: a small process that keeps the mounts inside a Pulsar mount while the daemon is
//! stopped.
//!
//! No path leads into a dead mount, and its inner mounts vanish when the next daemon replaces it.
//! So the anchor copies them while the daemon still answers. The copies are attached nowhere, so no
//! program can reach their files by mistake. The next daemon connects to the anchor's socket when
//! it serves the new mount. The anchor then attaches the copies, and exits.
//!
//! Invariants:
//! - The anchor follows no symbolic link, because a user on another node can replace a mount point
//!   with one.
//! - It exits when the dead mount is gone, or when another anchor has taken its socket.

use super::table;
use linux::socket::short_path;
use nix::poll::{PollFd, PollFlags, poll};
use node::failure::{Context, Outcome, bail};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncReadExt;

/// The name of the process.
pub const NAME: &str = "pulsar-anchor";
/// How often the anchor looks whether it is still needed, in milliseconds.
const LOOK_MS: u16 = 200;

/// The anchor of one directory, which may or may not run.
pub(crate) struct Anchor {
    socket: PathBuf,
    dir: PathBuf,
}

impl Anchor {
    /// Its socket is in the state directory, because systemd removes the runtime directory at a
    /// stop.
    pub(crate) fn of(state_dir: &Path, dir: &Path) -> Anchor {
        let name = format!(
            "anchor-{:.16}.sock",
            blake3::hash(dir.as_os_str().as_bytes()).to_hex().as_str()
        );
        Anchor {
            socket: state_dir.join(name),
            dir: dir.to_owned(),
        }
    }

    /// Starts the anchor. Returns when it has the inner mounts.
    pub(crate) async fn start(&self) -> io::Result<()> {
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .arg0(NAME)
            .arg(&self.dir)
            .arg(std::path::absolute(&self.socket)?);

        let status = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .status()
            .await?;
        if status.success() {
            Ok(())
        } else {
            Err(io::Error::other(format!("{NAME} has failed ({status})")))
        }
    }

    pub(crate) fn was_started(&self) -> bool {
        self.socket.exists()
    }

    /// Lets the anchor attach its mounts. Returns when it has ended.
    pub(crate) async fn attach(&self) -> io::Result<()> {
        let (short, _directory) = short_path(&self.socket)?;
        let connected = tokio::net::UnixStream::connect(short).await;
        self.dismiss();
        connected?.read_to_end(&mut Vec::new()).await.map(drop)
    }

    /// Makes the anchor drop its mounts, and exit.
    pub(crate) fn dismiss(&self) {
        let _ = std::fs::remove_file(&self.socket);
    }

    fn run(&self) -> Outcome<()> {
        let inner = table::inner(&self.dir)?;
        let copies: Vec<_> = inner
            .iter()
            .filter_map(|dir| Some((dir, report("keep", dir, copy(dir))?)))
            .collect();
        let what = || format!("cannot listen on {}", self.socket.display());
        self.dismiss();

        let listener = short_path(&self.socket)
            .and_then(|(short, _directory)| UnixListener::bind(short))
            .context(what)?;
        let ours = self.socket.metadata().context(what)?.ino();
        nix::unistd::daemon(false, true).context(what)?;
        nix::sys::prctl::set_name(&std::ffi::CString::new(NAME).context(what)?).context(what)?;

        // A mount inside another Pulsar mount is absent while the daemon replaces the outer one.
        let has_mount = || {
            table::mounted()
                .is_ok_and(|all| all.iter().any(|outer| self.dir.starts_with(&outer.dir)))
        };
        let is_called = |ms: u16| {
            poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], ms)
                .is_ok_and(|ready| ready > 0)
        };
        let mut misses = 0;
        while !is_called(LOOK_MS) {
            if !self
                .socket
                .metadata()
                .is_ok_and(|socket| socket.ino() == ours)
                && !is_called(0)
            {
                return Ok(());
            }

            // One look can miss a mount while the table changes.
            misses = if has_mount() { 0 } else { misses + 1 };
            if misses == 2 {
                self.dismiss();
                return Ok(());
            }
        }

        let _daemon = listener.accept().context(what)?;
        for (dir, copy) in copies {
            let flags =
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
            report(
                "restore",
                dir,
                open(dir).and_then(|place| move_mount(copy, "", place, "", flags)),
            );
        }

        Ok(())
    }
}

fn open(dir: &Path) -> rustix::io::Result<OwnedFd> {
    openat2(
        CWD,
        dir,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    )
}

/// Copies one mount without its inner ones. The removal of the originals would propagate to those.
fn copy(dir: &Path) -> rustix::io::Result<OwnedFd> {
    open_tree(
        open(dir)?,
        "",
        OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH,
    )
}

fn report<T>(verb: &str, dir: &Path, result: rustix::io::Result<T>) -> Option<T> {
    result
        .inspect_err(|e| {
            _ = writeln!(
                std::io::stderr(),
                "{NAME}: cannot {verb} the mount on {dir:?}: {e}"
            )
        })
        .ok()
}

/// The program `pulsar-anchor DIRECTORY SOCKET`.
pub fn main() -> Outcome<()> {
    let mut args = std::env::args_os().skip(1).map(PathBuf::from);
    let dir = args.next();
    let socket = args.next();
    let Some((dir, socket)) = dir.zip(socket) else {
        bail!("only pulsard starts this program");
    };
    Anchor { socket, dir }.run()
}
