//! Judges the calls of a load that take long: each must end, and `status` must not be content while
//! one makes no progress.

use super::Call;
use super::bulk::LONG_CALL;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// After this time without progress, `status` must report a problem.
const QUIET_MAX: Duration = Duration::from_secs(15);
/// How many reports in a row must be content. A call can end just after the cluster has recovered.
const REPORTS: u32 = 3;
/// A smaller fall of a node's unwritten data can come from the small files alone.
const PROGRESS_BYTES: u64 = 1 << 20;

/// Sums up the earlier reports of a node.
#[derive(Default)]
struct Seen {
    dirty_bytes: u64,
    /// When the node's unwritten data last fell.
    progress: Duration,
    content: u32,
}

/// Compares the open calls with the reports of their nodes.
#[derive(Default)]
pub struct Watch(BTreeMap<usize, Seen>);

fn is_content(status: &Value) -> bool {
    ["data_safe", "can_lose_node", "writes_accepted"]
        .iter()
        .all(|answer| status[answer]["level"] == "ok")
        && status["problems"].as_array().is_some_and(Vec::is_empty)
}

impl Watch {
    /// Takes a node's report, with the calls that were still open there when it came. Describes the
    /// call that the report hides.
    pub fn judge(&mut self, node: usize, status: Option<&Value>, open: &[Call]) -> Option<String> {
        let seen = self.0.entry(node).or_default();
        let open = || open.iter().filter(|call| call.node == node);
        if let Some(dirty_bytes) = status.and_then(|status| status["dirty_bytes"].as_u64()) {
            if dirty_bytes + PROGRESS_BYTES <= seen.dirty_bytes {
                seen.progress = open().map(|call| call.ended).max().unwrap_or_default();
            }
            seen.dirty_bytes = dirty_bytes;
        }

        let quiet = |call: &Call| {
            // Each call has its own reading of the clock, so the progress can be later than its
            // end.
            call.ended.saturating_sub(if call.what == LONG_CALL {
                call.begun.max(seen.progress)
            } else {
                call.begun
            })
        };
        let hidden = open()
            .find(|call| quiet(call) >= QUIET_MAX)
            .filter(|_| status.is_some_and(is_content));
        let found = hidden.map(|call| {
            format!(
                "n{node}: status is content, but {} is stuck for {:.0?}",
                call.what,
                quiet(call)
            )
        });
        seen.content = if found.is_some() { seen.content + 1 } else { 0 };
        found.filter(|_| seen.content == REPORTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// When the watch complains of a call that begins at 0 s, if its node reports once a second.
    fn complaint(what: &'static str, problems: &[&str], written_per_s: u64) -> Option<u64> {
        let mut watch = Watch::default();
        let ok = json!({"level": "ok"});
        (1..60).find(|second| {
            let dirty = (100 << 20) - second * written_per_s;
            let status =
                json!({"data_safe": ok, "can_lose_node": ok, "writes_accepted": ok, "problems": problems, "dirty_bytes": dirty});
            let call = Call { node: 1, what, begun: Duration::ZERO, ended: Duration::from_secs(*second) };
            watch.judge(1, Some(&status), &[call]).is_some()
        })
    }

    #[test]
    fn calls_may_end_before_the_progress() {
        let call = |what, ended| Call {
            node: 1,
            what,
            begun: Duration::ZERO,
            ended: Duration::from_millis(ended),
        };
        let mut watch = Watch::default();
        let open = [call(LONG_CALL, 20_000), call("rename", 20_001)];
        for dirty in [100 << 20, 50 << 20] {
            assert_eq!(
                watch.judge(1, Some(&json!({"dirty_bytes": dirty})), &open),
                None
            );
        }
    }

    #[test]
    fn only_hidden_stalls_count() {
        assert_eq!(complaint(LONG_CALL, &[], 0), Some(17));
        assert_eq!(complaint(LONG_CALL, &["stalled"], 0), None);
        assert_eq!(
            complaint(LONG_CALL, &[], 1 << 20),
            None,
            "slow progress is no stall"
        );
        assert_eq!(complaint("rename", &[], 1 << 20), Some(17));
    }
}
