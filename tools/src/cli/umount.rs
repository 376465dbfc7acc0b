//! The helper that umount(8) runs: it flushes, and then lets umount(8) do its work.
//!
//! Invariant: no state of the daemon or the cluster prevents the unmount.

use super::Place;
use daemon::control::Request;
use daemon::control::client::QUICK;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// umount(8) derives these names from the types that the kernel lists.
pub(super) const NAMES: [&str; 2] = ["umount.fuseblk.pulsarfs", "umount.fuse.pulsarfs"];
/// The longest wait for a cluster that seems able to write.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(60);

/// `args` are those of umount(8), without the name of the program.
pub(super) fn run(args: &[OsString]) -> ExitCode {
    let place = Place {
        config: None,
        in_netns: None,
    };
    if !args.iter().any(|arg| arg == "-f")
        && let Ok(client) = place.client()
        && client.try_call(Request::Ping, QUICK).is_ok()
    {
        let _ = client.try_call(Request::FlushIfPossible, FLUSH_TIME_MAX);
    }

    // With `-i`, it calls no helper. With `-c`, which only root may give, it asks the mount
    // nothing: the daemon may be frozen.
    let options = if nix::unistd::getuid().is_root() {
        "-ic"
    } else {
        "-i"
    };
    let error = Command::new("/bin/umount").arg(options).args(args).exec();
    eprintln!("{}: cannot run /bin/umount: {error}", NAMES[1]);
    ExitCode::from(node::failure::EXIT_MOUNT)
}
