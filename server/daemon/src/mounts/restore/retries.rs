//! Keeps trying to restore a mount after a failure.
//!
//! Invariant: `status` reports such a mount until it works, or until a user has unmounted or
//! replaced it.

use crate::mounts::{Mounts, Remembered, table};
use failure::Failure;
use reports::status::{Problem, ProblemCode};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the daemon looks whether a user has dealt with the mount. This is also the first pause
/// between two attempts, and each further one is twice as long.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The longest pause once an attempt has begun to mount. Each such attempt can leave a further dead
/// mount on the directory.
const PAUSE_AFTER_MOUNT_MAX: Duration = Duration::from_secs(3600);

impl Mounts {
    /// Reports that the daemon could not restore a mount, and tries again in the background.
    pub(super) fn retry_later(self: &Arc<Self>, mounted: &Remembered, why: &Failure) {
        let fs = &mounted.fs;
        let dir = mounted.dir.display();
        let text = format!(
            "cannot mount {fs} on {dir} again: {why}; to remove this mount, run 'umount {dir}'"
        );
        self.events().add_of_mount(&mounted.dir, true, text);

        let is_first = self.state.lock().retried.insert(mounted.dir.clone());
        if is_first {
            self.report_dead(mounted, why);
            self.node.spawn(self.clone().retry(mounted.dir.clone()));
        }
    }

    async fn retry(self: Arc<Self>, dir: PathBuf) {
        let mut pause = POLL_INTERVAL;
        let mut next_attempt = Instant::now() + pause;
        while let Some(missing) = self.missing_or_retire(&dir) {
            let has_left = matches!(table::mounted_at(&dir), Ok(None));
            if !has_left && Instant::now() < next_attempt {
                sleep(POLL_INTERVAL).await;
                continue;
            }

            // Another mount of the same connection may have outlived this one.
            let first = self.choose_first(missing.clone());
            if first != missing {
                self.restore_or_tell(first).await;
            } else if let Err(why) = self.try_restoring(missing.clone()).await {
                self.report_dead(&missing, &why);
                let pause_max = if missing.device.is_empty() {
                    PAUSE_AFTER_MOUNT_MAX
                } else {
                    PAUSE_MAX
                };
                pause = pause_max.min(pause * 2);
                next_attempt = Instant::now() + pause;
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// The mount that the daemon must still restore on a directory. If there is none, this ends the
    /// report in the same step, so that a new failure finds no task that is about to end.
    fn missing_or_retire(&self, dir: &Path) -> Option<Remembered> {
        let mut state = self.state.lock();
        let missing = state.missing.iter().find(|missing| missing.dir == dir);
        let missing = missing.filter(|_| !state.stopping).cloned();
        if missing.is_none() {
            state.retried.remove(dir);
            self.node
                .mounts
                .note_dead_mount(dir.display().to_string(), None);
        }
        missing
    }

    fn report_dead(&self, mounted: &Remembered, why: &Failure) {
        let node = self.node.config().node_name(self.node.cluster().local());
        let fs = &mounted.fs;
        let dir = mounted.dir.display().to_string();
        let what = format!("the mount of {fs} on {dir} of node {node} is dead: {why}");
        let action = format!(
            "correct that cause, and pulsard mounts it again by itself; to remove this mount, run \
             'umount {dir}' there"
        );
        let problem = Problem::new(ProblemCode::MountDead, what, action)
            .of_node(&node)
            .of_fs(fs)
            .of_item(&dir);
        self.node.mounts.note_dead_mount(dir, Some(problem));
    }
}
