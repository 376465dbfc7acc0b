//! `pulsar-attach`: a short process that puts a restored mount on its directory, or removes the
//! dead one that an unmount has uncovered.
//!
//! The daemon cannot do that itself. The step needs replies of the mount, and so does closing the
//! mount's last descriptor. A daemon that is killed meanwhile would wait for its own reply forever.

use crate::mounts::serve::further::is_hidden;
use crate::mounts::table;
use failure::{Context, Failure, Outcome, bail};
use fuse::{Detached, Unmount};
use linux::Device;
use linux::mounts::Mounted;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};

/// The name of the process.
pub const NAME: &str = "pulsar-attach";
/// The argument that leaves the dead mount below the new one.
const ON_TOP: &str = "on-top";
/// A mere look-up makes a mount busy for a moment, so a removal gets a second try after this time.
const LOOK_UP_TIME: Duration = Duration::from_millis(100);
/// The argument that only unmounts the dead mount.
const REMOVE: &str = "remove";

/// Starts the process, which waits until the daemon serves the mount. `cover`: the device of the
/// dead mount that it replaces, or that stays below it with `on_top`. Dropping the result kills the
/// process.
pub(in crate::mounts) fn start(
    mount: Detached,
    dir: &Path,
    cover: Option<Device>,
    on_top: bool,
) -> Outcome<Child> {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0(NAME)
        .arg(dir)
        .args(cover.map(|device| device.to_string()))
        .args(on_top.then_some(ON_TOP));
    command
        .stdin(mount.0)
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context(|| format!("cannot start {NAME}"))
}

/// Starts a process that unmounts a dead mount, unless that is busy. The kernel passes this on to
/// sandboxes, where it can remove the last mount of a live connection.
pub(in crate::mounts) fn start_removal(dead: &Mounted) -> std::io::Result<std::process::Child> {
    std::process::Command::new("/proc/self/exe")
        .arg0(NAME)
        .arg(&dead.dir)
        .arg(dead.device.to_string())
        .arg(REMOVE)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
}

fn remove(dir: &Path, device: Option<Device>) -> Outcome<()> {
    let what = || format!("cannot unmount {}", dir.display());
    let all = linux::mounts::all().context(what)?;
    let is_meant =
        |there: &&Mounted| there.is_pulsar() && there.dir == dir && Some(there.device) == device;
    if let Some(dead) = all.iter().find(is_meant)
        && !is_hidden(dead, &all)
    {
        fuse::unmount(dir, Unmount::Idle).context(what)?;
    }
    Ok(())
}

/// The program `pulsar-attach DIRECTORY [DEVICE [on-top | remove]]`. Its standard input is the new
/// mount.
///
/// # Errors
/// If the daemon does not serve the mount, or a user has changed the mounts on the directory
/// meanwhile.
pub fn main() -> Outcome<()> {
    let mut args = std::env::args_os().skip(1);
    let dir = PathBuf::from(
        args.next()
            .ok_or_else(|| Failure::new("only pulsard starts this program"))?,
    );
    let cover = args
        .next()
        .and_then(|device| Device::parse(device.to_str()?));
    let manner = args.next().unwrap_or_default();
    if manner == REMOVE {
        return remove(&dir, cover).or_else(|_| {
            std::thread::sleep(LOOK_UP_TIME);
            remove(&dir, cover)
        });
    }

    let on_top = manner == ON_TOP;
    let what = || format!("cannot mount on {}", dir.display());
    let mount = std::io::stdin()
        .as_fd()
        .try_clone_to_owned()
        .context(what)?;
    let child = Detached(mount).wait(&dir).context(what)?;

    if table::mounted_at(&dir)?.map(|there| there.device) != cover {
        bail!(
            "a user has changed the mounts on {} meanwhile",
            dir.display()
        );
    }

    if cover.is_some() && !on_top {
        child.replace(&dir)
    } else {
        child.attach(&dir)
    }
    .context(what)?;
    child.announce();
    Ok(())
}
