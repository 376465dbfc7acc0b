//! Paces background work on a mirror, so that programs keep most of its disks' time.
//!
//! After each piece, the work pauses for as long as the piece took. It repeats the pause while programs stay active, up to a
//! limit. So an idle cluster costs it nothing, a light load little, and no load can stop it.

use crate::message::{Reply, Request};
use crate::shell::client::{Client, sources};
use cluster::{DiskId, MirrorId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A piece that takes longer has waited for a fault, not for a disk.
const PAUSE_MAX: Duration = Duration::from_millis(250);

pub(crate) struct Pace<'a> {
    client: &'a Client,
    mirror: MirrorId,
    pauses_max: u32,
    /// When the current piece began.
    began: Instant,
    activity: Option<u64>,
}

impl<'a> Pace<'a> {
    pub(crate) fn new(client: &'a Client, mirror: MirrorId, pauses_max: u32) -> Self {
        Pace { client, mirror, pauses_max, began: Instant::now(), activity: None }
    }

    /// Ends a piece of work.
    pub(crate) async fn give_way(&mut self) {
        let pause = self.began.elapsed().min(PAUSE_MAX);
        for _ in 0..self.pauses_max {
            if !self.programs_were_active().await {
                break;
            }
            sleep(pause).await;
        }
        self.began = Instant::now();
    }

    /// Whether any node with a copy has served programs since the last call.
    async fn programs_were_active(&mut self) -> bool {
        let (view, mut sum) = (self.client.server.view(), 0u64);
        for source in sources(&view, self.mirror) {
            let reply = self.client.ask(view.epoch(), source.node, DiskId(0), Request::Activity).await;
            if let Some((Reply::Activity(activity), _)) = reply {
                sum = sum.wrapping_add(activity);
            }
        }
        self.activity.replace(sum).is_some_and(|before| before != sum)
    }
}
