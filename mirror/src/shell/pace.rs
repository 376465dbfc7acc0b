//! Paces the work on a mirror by the activity of all nodes with a copy.

use crate::message::{Reply, Request};
use crate::shell::client::{Client, sources};
use cluster::shell::pace::{self, Share};
use cluster::{DiskId, MirrorId};
use std::time::Duration;

const SHARE: Share = Share {
    factor: 1,
    pause_max: Duration::from_millis(250),
};

pub(crate) struct Pace<'a> {
    client: &'a Client,
    mirror: MirrorId,
    pauses_max: u32,
    pace: pace::Pace,
}

impl<'a> Pace<'a> {
    pub(crate) fn new(client: &'a Client, mirror: MirrorId, pauses_max: u32) -> Self {
        Pace {
            client,
            mirror,
            pauses_max,
            pace: pace::Pace::new(SHARE, None),
        }
    }

    /// Ends a piece of work. Repeats the pause while programs stay active, up to the limit.
    pub(crate) async fn give_way(&mut self) {
        for number in 0..self.pauses_max {
            let activity = self.activity().await;
            let pace = &mut self.pace;
            let has_paused = if number == 0 {
                pace.give_way(activity).await
            } else {
                pace.give_way_again(activity).await
            };
            if !has_paused {
                break;
            }
        }
    }

    async fn activity(&self) -> u64 {
        let view = self.client.server.view();
        let mut sum = 0u64;
        for source in sources(&view, self.mirror) {
            let reply = self
                .client
                .ask(view.epoch(), source.node, DiskId(0), Request::Activity)
                .await;
            if let Some((Reply::Activity(activity), _)) = reply {
                sum = sum.wrapping_add(activity);
            }
        }
        sum
    }
}
