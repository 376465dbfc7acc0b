//! `pulsar-rebind`: a short process that replaces the dead bind mounts of a restored mount, in all
//! mount namespaces.
//!
//! The daemon cannot do that itself, because each step needs replies of its own mount.
//!
//! Invariants:
//! - A new bind shows the inode that the dead one has shown, with the same flags. No step follows a
//!   symbolic link.
//! - The owner of a user namespace cannot remove these flags.
//! - Something is mounted on the directory at every moment.
//!
//! Excludes: the choice of the binds (`binds`).

use super::binds::{Bind, Manner};
use crate::mounts::table::{in_namespace, mounted_at};
use crate::mounts::{Mounts, Remembered};
use failure::{Context, Outcome, bail};
use linux::bind_flags::Flags;
use linux::dead_mount::{self, How};
use linux::{Device, procfs};
use nix::libc;
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags, openat2, statx,
};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

/// The name of the process.
pub const NAME: &str = "pulsar-rebind";
/// How long one bind delays the next one. Its path may lead through a file system that hangs.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long the process may run.
const TIME_MAX: Duration = Duration::from_secs(30);
/// The number of dead binds that get an event each.
const EVENTS_MAX: usize = 20;

/// The input of the process. A list follows that says for each bind whether it gets
/// `Manner::Cover`.
#[derive(Serialize, Deserialize)]
struct Order {
    /// The directory of the restored mount.
    dir: PathBuf,
    /// The device of that mount, and of its dead predecessor.
    live: (u32, u32),
    dead: (u32, u32),
    binds: Vec<Bind>,
}

impl Mounts {
    /// Replaces the binds that a dead mount had. Reports those that stay dead.
    pub(in crate::mounts) async fn rebind(
        &self,
        mounted: &Remembered,
        dead: Device,
        binds: Vec<(Bind, Manner)>,
    ) {
        let live = mounted_at(&mounted.dir)
            .ok()
            .flatten()
            .filter(|live| live.name() == mounted.fs && !binds.is_empty());
        let Some(Device(major, minor)) = live.map(|live| live.device) else {
            return;
        };

        let covers = Vec::from_iter(binds.iter().map(|(_, manner)| *manner == Manner::Cover));
        let order = Order {
            dir: mounted.dir.clone(),
            live: (major, minor),
            dead: (dead.0, dead.1),
            binds: binds.into_iter().map(|(bind, _)| bind).collect(),
        };
        let tell = |text: String| {
            self.events().add_of_mount(
                &mounted.dir,
                true,
                text + "; restart its container, or bind it again",
            )
        };
        let run = async {
            let mut command = tokio::process::Command::from(command());
            let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
            let (mut input, output) = child
                .stdin
                .take()
                .zip(child.stdout.take())
                .ok_or(io::ErrorKind::BrokenPipe)?;
            input
                .write_all(&postcard::to_vec(&(&order, &covers)).map_err(io::Error::other)?)
                .await?;
            drop(input);

            let mut lines = BufReader::new(output).lines();
            let mut told = 0;
            while let Some(line) = lines.next_line().await? {
                told += 1;
                if told <= EVENTS_MAX {
                    tell(line)
                } else {
                    tracing::warn!("{line}")
                }
            }

            let status = child.wait().await?;
            if status.success() {
                Ok(())
            } else {
                Err(io::Error::other(status.to_string()))
            }
        };

        if let Err(e) = tokio::time::timeout(TIME_MAX, run)
            .await
            .unwrap_or_else(|late| Err(late.into()))
        {
            tell(format!(
                "a bind mount of {} may still return errors, because {NAME} has failed ({e})",
                mounted.dir.display()
            ));
        }
    }
}

fn command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(NAME).stdin(Stdio::piped());
    command
}

/// The program `pulsar-rebind`. It reads its order from standard input, and prints a line for each
/// bind that stays dead.
pub fn main() -> Outcome<()> {
    let mut input = Vec::new();
    let what = || "only pulsard starts this program".into();
    if io::stdin().read_to_end(&mut input).context(what)? == 0 {
        return Ok(());
    }

    let (mut order, covers): (Order, Vec<bool>) = postcard::from_bytes(&input).context(what)?;
    let binds = std::mem::take(&mut order.binds);
    let order = Arc::new(order);
    let mut late = Vec::new();
    for (bind, covers) in binds.into_iter().zip(covers) {
        let order = order.clone();
        let place = bind.describe();
        let (is_running, ended) = mpsc::channel::<()>();
        let renew = move || {
            // A container may have ended meanwhile.
            if let Some(e) = order.renew(&bind, covers).err().filter(|_| bind.has_user()) {
                let _ = writeln!(
                    io::stdout(),
                    "the bind mount on {} still returns errors: {e}",
                    bind.describe()
                );
            }
            drop(is_running);
        };
        if let Err(e) = std::thread::Builder::new().spawn(renew) {
            let _ = writeln!(
                io::stdout(),
                "the bind mount on {place} still returns errors: {e}"
            );
        }
        if ended.recv_timeout(PATIENCE) == Err(mpsc::RecvTimeoutError::Timeout) {
            late.push(ended);
        }
    }

    for ended in &late {
        let _ = ended.recv();
    }
    Ok(())
}

/// Opens a path, and reads what the kernel has cached about it. A dead mount at its end gets no
/// request.
fn open(dir: impl AsFd, path: &Path, how: ResolveFlags) -> io::Result<(OwnedFd, Statx)> {
    let found = openat2(
        dir,
        path,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        how | ResolveFlags::NO_SYMLINKS,
    )?;
    let facts = statx(
        &found,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::INO | StatxFlags::TYPE,
    )?;
    Ok((found, facts))
}

fn device(facts: &Statx) -> (u32, u32) {
    (facts.stx_dev_major, facts.stx_dev_minor)
}

fn copy(dir: impl AsFd, path: &str) -> rustix::io::Result<OwnedFd> {
    open_tree(
        dir,
        path,
        OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH,
    )
}

impl Order {
    fn renew(&self, bind: &Bind, covers: bool) -> Outcome<()> {
        let pid = bind.pid;
        let unreachable = || "no path leads to it".into();
        let namespace = File::open(format!("/proc/{pid}/ns/mnt")).context(unreachable)?;
        let root = rustix::fs::open(
            format!("/proc/{pid}/root"),
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        );
        let (target, old) = match open(
            root.context(unreachable)?,
            Path::new(&bind.dir),
            ResolveFlags::IN_ROOT,
        ) {
            // Another mount hides it, as in a service with a private /tmp.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            found => found.context(unreachable)?,
        };
        // The kernel may have passed a new mount on to this place.
        if !bind.has_user() || device(&old) != self.dead || self.dead == self.live {
            return Ok(());
        }

        let gone = || "its source is gone".into();
        let (mount, _) = open(CWD, &self.dir, ResolveFlags::empty()).context(gone)?;
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV;
        let (source, new) =
            open(mount, &Path::new(".").join(&bind.source), inside).context(gone)?;
        let flags = Flags::among(&bind.flags);

        // The kernel changes a mount only for a caller in its namespace.
        let its_namespace = PathBuf::from(format!("/proc/self/fd/{}", namespace.as_raw_fd()));
        if let Some(obstacle) = &bind.obstacle {
            bail!("{obstacle}");
        }
        if (device(&new), new.stx_ino) != (self.live, old.stx_ino) {
            bail!("another file has the name of its source");
        }

        let what = || "the kernel refuses a new one".into();
        let mut mount = copy(source, "").context(what)?;
        // No mount of a container may appear in the node's own mount.
        flags
            .apply(
                &mount,
                if bind.receives_mounts {
                    libc::MS_SLAVE
                } else {
                    libc::MS_PRIVATE
                },
            )
            .context(what)?;

        if procfs::has_other_owner(&namespace).context(what)? {
            mount = lock_flags(
                &mount,
                FileType::from_raw_mode(new.stx_mode.into()).is_dir(),
            )?;
        }

        // The `/proc` of the other namespace may be forged.
        let descriptors = File::open("/proc/self/fd").context(what)?;
        let how = How {
            only_covers: covers,
            aborts: false,
            private_with: Some(flags),
            descriptors: ".",
        };
        in_namespace(Some(&its_namespace), || {
            rustix::process::fchdir(&descriptors).context(what)?;
            dead_mount::replace(&target, &mount, how).context(what)?;
            Ok(())
        })
    }
}

/// Copies a mount so that nobody can remove its flags. The kernel locks them when it copies a
/// namespace of another owner.
fn lock_flags(mount: &OwnedFd, is_directory: bool) -> Outcome<OwnedFd> {
    let mut command = command();
    let what = || "pulsard cannot lock its flags".into();

    // SAFETY: the closure makes one system call, and allocates nothing.
    unsafe {
        command.pre_exec(|| {
            Ok(unshare(
                CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS,
            )?)
        })
    };

    // This process only lends its namespace, from which no mount spreads. It ends with its input.
    let mut lender = command.spawn().context(what)?;
    let locked = in_namespace(
        Some(Path::new(&format!("/proc/{}/ns/mnt", lender.id()))),
        || {
            let place = if is_directory { "/dev" } else { "/dev/null" };
            move_mount(
                mount,
                "",
                CWD,
                place,
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
            )
            .context(what)?;
            unshare(CloneFlags::CLONE_NEWNS).context(what)?;
            copy(CWD, place).context(what)
        },
    );
    let _ = lender.wait();
    locked
}
