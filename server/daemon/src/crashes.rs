//! Counts the crashes of this node's daemons, and raises a note while they keep coming.
//!
//! systemd replaces a crashed daemon within a second or two. The other nodes rarely have that in a
//! report, and a single node has no witness at all. So each daemon counts its predecessor's crash.
//!
//! Excludes: how a daemon knows that its predecessor has crashed (`life`).

use crate::settings::Settings;
use crate::small_files::SmallFile;
use node::Node;
use reports::size::duration;
use reports::status::{Problem, ProblemCode};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The file in the state directory.
const FILE: &str = "crashes.json";
/// A series of crashes ends with a pause of this length.
const SERIES_ENDS_AFTER_S: u64 = 3600;
/// A series of this many crashes gets the note. A power failure often comes twice.
const NOTED_CRASHES: u32 = 3;
/// The interval at which the daemon checks whether the series has ended.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// The last series of crashes. Its times are those of the next starts, in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct CrashSeries {
    count: u32,
    first_s: u64,
    last_s: u64,
}

impl CrashSeries {
    /// A clock may also jump back.
    fn lasts(self, now_s: u64) -> bool {
        self.count > 0 && now_s.abs_diff(self.last_s) < SERIES_ENDS_AFTER_S
    }

    fn add(&mut self, now_s: u64) {
        if !self.lasts(now_s) {
            self.count = 0;
            self.first_s = now_s;
        }
        self.count = self.count.saturating_add(1);
        self.last_s = now_s;
    }

    fn note(self, node: &str, now_s: u64) -> Option<Problem> {
        if self.count < NOTED_CRASHES || !self.lasts(now_s) {
            return None;
        }

        let time = duration(self.last_s.abs_diff(self.first_s));
        let what = format!("pulsard has crashed {} times within {time}", self.count);
        let action = "read 'journalctl -u pulsard' there; check the kernel's log for a lack of \
                      memory, and 'last reboot' for resets of the machine";
        Some(Problem::new(ProblemCode::DaemonCrashing, what, action).of_node(node))
    }
}

/// Continues the series of the previous daemons in a task of the node. This blocks.
pub(crate) fn follow(node: &Arc<Node>, settings: &Settings, cluster: [u8; 16], has_crashed: bool) {
    let file = SmallFile::lazy(settings, cluster, FILE);
    let mut series = file.load::<CrashSeries>().pop().unwrap_or_default();
    if has_crashed {
        tracing::info!("the previous pulsard has ended without a clean stop");
        series.add(own_clock_s(node));
    }
    if series.count == 0 {
        return;
    }

    let own = node.clone();
    let noting = async move {
        while raise_note(&own, series) {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    let own = node.clone();
    node.spawn(async move {
        tokio::join!(file.keep(&own, CHECK_EVERY, move || series), noting);
    });
}

/// A daemon that starts does not know the date of the cluster yet.
fn own_clock_s(node: &Node) -> u64 {
    Duration::from_nanos(node.base.wall_clock()).as_secs()
}

/// Returns whether there is a note.
fn raise_note(node: &Node, series: CrashSeries) -> bool {
    let name = node.base.name.get().map_or("", String::as_str);
    let note = series.note(name, own_clock_s(node));
    let has_note = note.is_some();
    node.health
        .set_own_notes(ProblemCode::DaemonCrashing, Vec::from_iter(note));
    has_note
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_series_gets_the_note() {
        let mut series = CrashSeries::default();
        for now_s in [0, 60, 4000, 4060] {
            series.add(now_s);
            assert_eq!(series.note("n1", now_s), None);
        }

        series.add(7000);
        let what = series.note("n1", 10_000).unwrap().what;
        assert_eq!(what, "pulsard has crashed 3 times within 50 min");
        assert_eq!(series.note("n1", 10_600), None);
    }
}
