//! `pulsar-launch`: turns its own process into a service's program or check.
//!
//! Any step here can wait for a mount, so the supervisor takes none of them itself. The supervisor
//! puts this process into its control group first, and then sends the plan on standard input. That
//! is a socket, and carries the reason back if a step fails.
//!
//! Invariants:
//! - A reason names no path, because all users can read it in `pulsar status`.
//! - Another node chooses the place of the mount, and its files. Without consent for root, no step
//!   as root depends on either.

use super::errors::failed;
use super::shim::{self, Role};
use crate::messages::Mount;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, SFlag, fstat, umask};
use nix::unistd::{Uid, User, fchown, initgroups, setgid, setsid, setuid};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The first argument of this program.
pub(crate) const NAME: &str = "pulsar-launch";
/// The first argument in a shim, which has prepared everything except the user.
pub(crate) const INSIDE: &str = "pulsar-launch-inside";
/// The default of the variable `PATH`, as under systemd.
pub(crate) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// This path leads to the running program, even if an upgrade has replaced its file.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";

/// The process to make.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub command: Vec<String>,
    pub user: String,
    pub env: BTreeMap<String, String>,
    pub dir: Option<String>,
    pub mount: Option<Mount>,
    #[serde(default)]
    pub more_mounts: Vec<Mount>,
    /// The role of the shim that runs the program, if it has one.
    #[serde(default)]
    #[serde(rename = "cell")]
    pub shim: Option<Role>,
}

/// Returns only if the program cannot start.
pub(crate) fn main() -> io::Result<()> {
    // This copy closes when the program begins.
    let mut supervisor = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let Err(error) = run(&serde_json::from_reader(BufReader::new(&supervisor))?);
    supervisor.write_all(error.to_string().as_bytes())
}

/// Returns only if the program cannot start.
pub(crate) fn inside() -> io::Result<()> {
    setsid()?;
    // After a restore, the program's first parent is CRIU, whose end must not kill it.
    let plan = shim::plan()?;
    let Err(error) = become_program(&plan, &join_groups(&plan.user)?, Stdio::inherit(), None);
    Err(error)
}

fn run(plan: &Plan) -> io::Result<Infallible> {
    // A loss blocks the session that it has hit, so each start needs a new one.
    setsid()?;
    // The daemon's privileges under memory pressure must not pass to a service.
    let _ = rustix::process::configure_io_flusher_behavior(false);
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    // The daemon refuses huge pages, but databases and virtual machines need them.
    let _ = nix::sys::prctl::set_thp_disable(false);
    umask(Mode::S_IWGRP | Mode::S_IWOTH);

    // The mount may cover `/etc`. A shim stays root, and looks its user up itself.
    let user = plan
        .shim
        .is_none()
        .then(|| join_groups(&plan.user))
        .transpose()?;
    let places = plan.mount.iter().chain(&plan.more_mounts);
    for place in places.clone() {
        require_mounted(&place.here)?;
    }

    let moved = Vec::from_iter(places.filter(|place| place.here != place.expected));
    bind(&moved, user.is_none()).map_err(failed("cannot put the mount in its expected place"))?;
    let Some(user) = user else {
        return Err(shim::command(shim::NAME, plan)?.exec());
    };

    // The program must not outlive a supervisor that dies together with its daemon.
    become_program(plan, &user, Stdio::null(), Some(Signal::SIGKILL))
}

/// Looks a user up, and gives this process its groups.
fn join_groups(name: &str) -> io::Result<User> {
    let user = User::from_name(name)?
        .ok_or_else(|| io::Error::other(format!("this node has no user {name}")))?;
    let joined = initgroups(&CString::new(name)?, user.gid).map_err(io::Error::from);
    joined
        .map(|()| user)
        .map_err(failed(format!("cannot become user {name}")))
}

/// `orphaned` is the signal that the program gets at its parent's death.
fn become_program(
    plan: &Plan,
    user: &User,
    input: Stdio,
    orphaned: Option<Signal>,
) -> io::Result<Infallible> {
    become_user(user).map_err(failed(format!("cannot become user {}", plan.user)))?;
    // A change of the user resets this.
    prctl::set_pdeathsig(orphaned)?;
    let dir = plan.dir.as_deref().unwrap_or("/");
    std::env::set_current_dir(dir).map_err(failed(format!(
        "user {} cannot enter its directory",
        plan.user
    )))?;

    let (program, args) = plan
        .command
        .split_first()
        .ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(input)
        .env_clear()
        .env("HOME", &user.dir);
    command
        .envs([
            ("PATH", PATH),
            ("USER", &user.name),
            ("LOGNAME", &user.name),
        ])
        .envs(&plan.env);
    let error = command.exec();

    // This text reaches all users, the history and the alerts. If somebody has quoted the whole
    // command line, the rest of the name has its arguments, which may be secret.
    let shown = match program.split_once(char::is_whitespace) {
        Some((first, _)) => format!("{first} ..."),
        None => program.clone(),
    };
    let what = format!("cannot run its program {shown:?} in {dir:?}");
    Err(failed(what)(error))
}

/// After `umount -l`, the daemon still serves a mount that no path reaches. A program would then
/// write to the local disk.
pub(super) fn require_mounted(dir: &str) -> io::Result<()> {
    let device = |path: &Path| {
        path.metadata()
            .map(|found| found.dev())
            .map_err(failed("cannot reach the mount"))
    };
    let dir = Path::new(dir);
    if dir.parent().map(device).transpose()? == Some(device(dir)?) {
        return Err(io::Error::other("the file system is no longer mounted"));
    }
    Ok(())
}

fn is_mount_of_pulsar(dir: &str) -> bool {
    linux::mounts::all().is_ok_and(|all| {
        all.iter()
            .any(|mount| mount.is_pulsar() && mount.dir == Path::new(dir))
    })
}

/// Whether a mount may appear in a place without consent for root. A process that `stays_root`
/// would load libraries from there, so it needs a place that this machine has given to Pulsar. Any
/// other one needs only a directory that exists.
fn is_harmless_place(dir: &str, stays_root: bool) -> bool {
    is_mount_of_pulsar(dir) || !stays_root && Path::new(dir).is_dir()
}

/// Shows this node's mounts in the places that the service expects, to this process and its
/// children only. Each step ends for all of them before the next one, because the first mount could
/// redirect the paths of the others.
fn bind(places: &[&Mount], stays_root: bool) -> io::Result<()> {
    const NOTHING: Option<&str> = None;
    if places.is_empty() {
        return Ok(());
    }

    if !places
        .iter()
        .all(|place| place.is_trusted || is_harmless_place(&place.expected, stays_root))
    {
        return Err(io::Error::other(
            "mount the file system there, or allow root on this node",
        ));
    }

    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(
        NOTHING,
        "/",
        NOTHING,
        MsFlags::MS_REC | MsFlags::MS_SLAVE,
        NOTHING,
    )?;

    // The copy comes first, because a link can lead from that place to this very mount.
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    let copies = places
        .iter()
        .map(|place| open_tree(CWD, &*place.here, flags))
        .collect::<Result<Vec<_>, _>>()?;

    // On one machine, that place holds the mount of another node. While that node is frozen, a look
    // at it would wait. So would a mount on top of it, if a program there holds the directory's
    // lock.
    for place in places
        .iter()
        .filter(|place| place.is_trusted || is_mount_of_pulsar(&place.expected))
    {
        let _ = umount2(&*place.expected, MntFlags::MNT_DETACH);
    }

    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    for (place, copy) in places.iter().zip(&copies) {
        let bind = || move_mount(copy, "", CWD, &*place.expected, flags);
        match bind() {
            Err(rustix::io::Errno::NOENT) if place.is_trusted => {
                std::fs::create_dir_all(&place.expected).and_then(|()| Ok(bind()?))?
            }
            bound => bound?,
        }
    }

    Ok(())
}

/// Many servers open /dev/stderr, which needs the rights to the pipe behind it.
pub(crate) fn lend_stderr(user: &str) -> io::Result<()> {
    lend_stderr_to(User::from_name(user)?.map(|user| user.uid))
}

fn lend_stderr_to(user: Option<Uid>) -> io::Result<()> {
    if SFlag::from_bits_truncate(fstat(io::stderr())?.st_mode) == SFlag::S_IFIFO {
        fchown(io::stderr(), user, None)?;
    }
    Ok(())
}

fn become_user(user: &User) -> io::Result<()> {
    lend_stderr_to(Some(user.uid))?;
    setgid(user.gid)?;
    setuid(user.uid)?;
    if !user.uid.is_root() {
        prctl::set_no_new_privs()?;
    }
    Ok(())
}
