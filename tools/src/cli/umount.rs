//! The helper that umount(8) runs: it flushes, and then lets umount(8) do its work.
//!
//! Invariant: no state of the daemon or the cluster prevents the unmount.

use super::DaemonChoice;
use daemon::control::Request;
use daemon::control::client::{Client, QUICK};
use daemon::mounts::table;
use reports::answer::Answer;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// umount(8) derives these names from the types that the kernel lists.
pub(super) const NAMES: [&str; 2] = ["umount.fuseblk.pulsarfs", "umount.fuse.pulsarfs"];
/// The longest wait for a cluster that seems able to write.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(60);
const FORCE: &str = "-f";

/// `args` are those of umount(8), without the name of the program.
pub(super) fn run(args: &[OsString]) -> ExitCode {
    let place = DaemonChoice {
        config: None,
        in_netns: None,
    };
    let mut args = args.to_vec();
    if let Ok(client) = place.client() {
        let is_forced = args.iter().any(|arg| arg == FORCE);
        if !is_forced {
            flush(&client);
        } else if is_for_served_bind(&client, &args) {
            // The kernel would abort the connection, and with it the mount and all its other binds.
            args.retain(|arg| arg != FORCE);
            flush(&client);
        }
    }

    // With `-i`, it calls no helper. With `-c`, which only root may give, it asks the mount
    // nothing: the daemon may be frozen.
    let options = if nix::unistd::getuid().is_root() {
        "-ic"
    } else {
        "-i"
    };
    let error = Command::new("/bin/umount").arg(options).args(args).exec();
    tell!("{}: cannot run /bin/umount: {error}", NAMES[1]);
    ExitCode::from(failure::EXIT_MOUNT)
}

/// Makes this node's changes durable, if the cluster can write. Returns the daemon's answer, if it
/// gives one.
pub(super) fn flush(client: &Client) -> Option<Answer> {
    client.try_call(Request::Ping, QUICK).ok()?;
    client
        .try_call(Request::FlushIfPossible, FLUSH_TIME_MAX)
        .ok()
}

/// Whether the arguments name a bind of a mount that the daemon serves on another directory.
/// umount(8) passes the directory first. With `-N`, it lies in another namespace.
fn is_for_served_bind(client: &Client, args: &[OsString]) -> bool {
    let Some(target) = args.first().filter(|_| args.iter().all(|arg| arg != "-N")) else {
        return false;
    };
    let Ok(dir) = linux::mounts::mount_point(Path::new(target)) else {
        return false;
    };
    let Ok(Some(bind)) = table::mounted_at(&dir) else {
        return false;
    };
    let Ok(Answer::Broken(state)) = client.try_call(Request::Broken { follow: false }, QUICK)
    else {
        return false;
    };

    let device = bind.device.to_string();
    state
        .mounts
        .iter()
        .any(|served| served.device == device && served.dir != dir)
}
