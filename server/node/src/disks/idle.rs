//! Probes this node's idle devices, so that none dies unseen.
//!
//! Invariant: this schedule wakes no drive that says that it sleeps.
//!
//! Excludes: the probes that a command asks for (`probes`).

use crate::disks::DiskTopic;
use cluster::config::Class;
use cluster::{DiskId, Instant};
use mirror::DiskPart;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The interval between two looks at the devices' counters.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a device may be idle before the node reads it. Zero means for ever.
#[derive(Clone, Copy, Debug)]
pub struct ProbeIntervals {
    /// For disks of the class `ssd`, and for SSDs with fronts.
    pub ssd: Duration,
    /// For all other disks.
    pub hdd: Duration,
}

impl ProbeIntervals {
    /// A node uses these intervals unless a setting changes them.
    pub const DEFAULT: ProbeIntervals = ProbeIntervals {
        ssd: Duration::from_secs(60),
        hdd: Duration::from_secs(3600),
    };
}

/// The activity of each device in service.
pub(crate) type Activities = BTreeMap<(DiskId, DiskPart), Activity>;

/// The activity that the node has seen on one device.
pub(crate) struct Activity {
    /// The number of requests that the device has answered.
    answers: u64,
    last_answer: Instant,
    /// The last answer, or the last probe that was due after it.
    interval_began: Instant,
}

impl Activity {
    fn new(answers: u64, now: Instant) -> Activity {
        Activity {
            answers,
            last_answer: now,
            interval_began: now,
        }
    }

    /// Notes the device's count of answered requests, and returns whether a probe is due. That is
    /// so once in each `interval` in which the count stands still, and never for an interval of
    /// zero.
    fn take_turn(&mut self, answers: u64, now: Instant, interval: Duration) -> bool {
        if answers != self.answers {
            *self = Activity::new(answers, now);
        }

        let is_due = !interval.is_zero() && now.since(self.interval_began) >= interval;
        if is_due {
            self.interval_began = now;
        }
        is_due
    }
}

/// Probes the idle devices until the node stops.
pub(crate) async fn run(topic: Weak<DiskTopic>, intervals: ProbeIntervals) {
    while let Some(topic) = topic.upgrade() {
        topic.probe_idle(intervals);
        drop(topic);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl DiskTopic {
    /// The seconds since a disk's own device has last answered.
    pub(super) fn idle_s(&self, disk: DiskId) -> Option<u64> {
        let last_answer = self
            .activities
            .lock()
            .get(&(disk, DiskPart::Back))?
            .last_answer;
        Some(self.base.cluster.now().since(last_answer).as_secs())
    }

    /// The paths of this node's disks whose devices have answered nothing for some time. A disk
    /// whose last answer is unknown counts as idle.
    pub fn idle_disk_paths(&self, time: Duration) -> Vec<String> {
        let mut paths = self.base.disk_paths();
        for (id, disk) in &self.base.config().disks {
            let idle_s = self.idle_s(*id);
            let is_busy = idle_s.is_some_and(|idle_s| idle_s < time.as_secs());
            if is_busy {
                paths.remove(&disk.uuid);
            }
        }
        paths.into_values().collect()
    }

    /// Starts a probe of each device of this node that has been idle for its interval. A disk has
    /// up to two devices: the one with its data (`Back`), and an SSD with its log (`Front`).
    fn probe_idle(self: &Arc<Self>, intervals: ProbeIntervals) {
        let config = self.base.config();
        self.activities
            .lock()
            .retain(|(disk, _), _| config.serves(*disk));

        for (id, disk) in &config.disks {
            if disk.node != self.base.cluster.local() || !config.serves(*id) {
                continue;
            }

            for part in [DiskPart::Back, DiskPart::Front] {
                let is_flash = part == DiskPart::Front || config.class_of(*id) == Some(Class::Ssd);
                if is_flash && self.take_probe_turn(*id, part, intervals.ssd) {
                    self.base.mirror.begin_probe(*id, part);
                } else if !is_flash && self.take_probe_turn(*id, part, intervals.hdd) {
                    self.probe_unless_asleep(*id, &disk.uuid);
                }
            }
        }
    }

    /// Whether a probe of one of a disk's devices is due. If so, the next interval begins.
    fn take_probe_turn(&self, disk: DiskId, part: DiskPart, interval: Duration) -> bool {
        let Some(answers) = self.base.mirror.answers_of(disk, part) else {
            return false;
        };
        let now = self.base.cluster.now();
        let mut activities = self.activities.lock();
        let activity = activities
            .entry((disk, part))
            .or_insert(Activity::new(answers, now));
        activity.take_turn(answers, now, interval)
    }

    fn probe_unless_asleep(self: &Arc<Self>, disk: DiskId, uuid: &[u8; 16]) {
        let path = self.base.path_of_disk(uuid).unwrap_or_default();
        let is_asleep = self.base.host.is_asleep(&path);
        let weak = Arc::downgrade(self);
        self.base.spawn(async move {
            if !is_asleep.await
                && let Some(topic) = weak.upgrade()
            {
                topic.base.mirror.begin_probe(disk, DiskPart::Back);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which probes are due, if the device works for the first 100.
    fn turns(interval: Duration) -> Vec<u64> {
        let mut activity = Activity::new(0, Instant(0));
        let is_due = |second: &u64| {
            let now = Instant(0) + Duration::from_secs(*second);
            activity.take_turn(100.min(*second), now, interval)
        };
        (0..250).filter(is_due).collect()
    }

    #[test]
    fn each_idle_interval_has_one_probe() {
        assert_eq!(turns(ProbeIntervals::DEFAULT.ssd), [160, 220]);
        assert!(turns(Duration::ZERO).is_empty());
    }
}
