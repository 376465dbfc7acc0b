//! `fs set NAME events=on|off`.
//!
//! Invariant: when the command has switched the setting on, each member records its changes.

use crate::base::notice::Notice;
use crate::mounts::MountTopic;
use cluster::FsId;
use cluster::config::{Command, Config, EventPeriod, PoolCommand};
use failure::Outcome;

impl MountTopic {
    /// Sets whether inotify reports the changes of other nodes in a file system, and waits until
    /// all nodes follow that setting.
    pub(crate) async fn set_events(
        &self,
        fs: FsId,
        name: &str,
        is_on: bool,
        dry_run: bool,
    ) -> Outcome<String> {
        if dry_run {
            return Ok("nothing was changed".into());
        }

        let command = Command::Pool(PoolCommand::SetEvents(fs, is_on));
        self.base.propose(command).await?;
        self.base.feeds.follow_config();
        let period = self.base.config().event_period(fs);
        self.base.announce(Notice::Events(fs, period)).await;

        Ok(if is_on {
            format!(
                "in file system {name}, inotify now reports the changes of all nodes; a program \
                 that watches on each node acts on each node"
            )
        } else {
            format!("in file system {name}, inotify now reports only the changes of its own node")
        })
    }

    /// Waits until this node's configuration has the events setting of `period` or a later one, and
    /// then applies it. Each period lasts from one change of the setting to the next.
    pub(crate) async fn enter_event_period(&self, fs: FsId, period: EventPeriod) {
        let is_known = |config: &Config| {
            let was_created = fs.0 < config.next.fs;
            let is_deleted = was_created && !config.filesystems.contains_key(&fs);
            is_deleted || config.event_period(fs) >= period
        };
        let mut views = self.base.cluster.view();
        if views.wait_for(|view| is_known(&view.config)).await.is_ok() {
            self.base.feeds.follow_config();
        }
    }
}
