//! Lets a compaction give way to the programs of all nodes, as `pulsar priority` says.
//!
//! The disks cannot tell its requests from those of programs. So it pauses by itself, and keeps the
//! share of the time that a resync gets.

use crate::base::questions::CompactionReply;
use crate::space::SpaceTopic;
use cluster::FsId;
use cluster::config::Priority;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The least work between two questions to the other nodes.
const TURN_MIN: Duration = Duration::from_millis(50);
/// The longest pause. A turn that would need more has waited for a fault, not for a disk.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The pause after a turn beside programs.
fn pause_after(turn: Duration, priority: Priority) -> Duration {
    let pause = match priority {
        Priority::Programs => turn * 9,
        Priority::Balanced => turn * 2,
        Priority::Background => turn / 3,
    };
    pause.min(PAUSE_MAX)
}

pub(super) struct Pace<'a> {
    topic: &'a SpaceTopic,
    fs: FsId,
    began: Instant,
    /// The counters of the nodes at the end of the last turn.
    activity: Vec<Option<u64>>,
}

impl<'a> Pace<'a> {
    pub(super) async fn begin(topic: &'a SpaceTopic, fs: FsId) -> Pace<'a> {
        Pace {
            topic,
            fs,
            activity: activity_of_all(topic, fs).await,
            began: Instant::now(),
        }
    }

    /// Pauses if programs have been active since the last turn.
    pub(super) async fn give_way(&mut self) {
        let turn = self.began.elapsed();
        if turn < TURN_MIN {
            // Steps over cached blocks never wait, and the node's other tasks share their thread.
            return tokio::task::yield_now().await;
        }

        let activity = activity_of_all(self.topic, self.fs).await;
        if activity != self.activity {
            let priority = self.topic.base.config().background.priority;
            sleep(pause_after(turn, priority)).await;
        }
        self.activity = activity;
        self.began = Instant::now();
    }
}

async fn activity_of_all(topic: &SpaceTopic, fs: FsId) -> Vec<Option<u64>> {
    let replies = topic.base.ask_all::<CompactionReply>((fs, false)).await;
    let replies = replies.into_iter().map(|(_, reply)| reply);
    replies.map(|reply| Some(reply?.activity)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_priority_keeps_its_promised_share() {
        let turn = Duration::from_millis(300);
        for (priority, percent) in [
            (Priority::Programs, 10),
            (Priority::Balanced, 33),
            (Priority::Background, 75),
        ] {
            let whole = turn + pause_after(turn, priority);
            assert_eq!(100 * turn.as_millis() / whole.as_millis(), percent);
        }
    }
}
