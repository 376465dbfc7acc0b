//! Makes trial writes in the state directory, so that `status` knows a failure before the cluster
//! needs this node's vote. Free bytes and mount flags would not show it: ext4 still says `rw` after
//! an error has made it read-only.
//!
//! Invariant: the schedule wakes no data disk, and keeps none awake while the trials succeed.
//!
//! Excludes: what follows from a result (`node`).

use crate::disks::power;
use cluster::BoxFuture;
use linux::look::is_shortage;
use node::Node;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// The interval between two trials.
const TRIAL_EVERY: Duration = Duration::from_secs(10);
/// The interval after a failure, so that the status soon shows the repair.
const RETRY: Duration = Duration::from_secs(1);
/// The size of a trial. Some file systems keep a smaller file in its inode.
const TRIAL_BYTES: usize = 4096;

/// Makes trials until the node stops, and repeats the failed writes with each one.
pub(crate) async fn follow(
    node: Weak<Node>,
    state_dir: PathBuf,
    repeat_failed_writes: impl Fn() -> BoxFuture<'static, ()>,
) {
    let mut next_trial = Instant::now();
    while let Some(node) = node.upgrade() {
        let has_failed = node.health.save_failure().is_some();
        if has_failed || Instant::now() >= next_trial {
            if has_failed || !would_wake_a_disk(&node, &state_dir).await {
                node.health.try_saving().await;
                repeat_failed_writes().await;
            }
            next_trial = Instant::now() + TRIAL_EVERY;
        }

        drop(node);
        sleep(RETRY).await;
    }
}

/// Whether a write in a directory would reach an idle data disk that can spin down. It then waits
/// for other work on that disk, such as the node's own probe.
pub(crate) async fn would_wake_a_disk(node: &Node, dir: &Path) -> bool {
    let idle_disks = node.disks.idle_disk_paths(TRIAL_EVERY);
    let dir = dir.to_owned();
    let look = move || {
        let shares = |disk: &String| power::share_a_spindle(&dir, Path::new(disk));
        idle_disks.iter().any(shares)
    };
    spawn_blocking(look).await.unwrap_or(true)
}

/// Creates a file, and makes it durable. It has no name, so nothing remains even after a crash.
pub(crate) async fn try_write(state_dir: PathBuf) -> io::Result<()> {
    // On a disk that hangs, each `status --probe` would otherwise leave a thread behind, until the
    // daemon had none left for its data disks.
    static TURN: Mutex<()> = Mutex::const_new(());

    loop {
        let turn = TURN.lock().await;
        let dir = state_dir.clone();
        let write = move || {
            let _turn = turn;
            let mut file = tempfile::tempfile_in(dir)?;
            file.write_all(&[1; TRIAL_BYTES])?;
            file.sync_all()
        };
        match spawn_blocking(write).await? {
            // A lack of descriptors or memory says nothing about the disk.
            Err(error) if is_shortage(&error) => sleep(RETRY).await,
            result => return result,
        }
    }
}
