//! Keeps in the mount state how far the events have come, so that the next daemon continues there.

use crate::mount_state::{Concern, Fact, MountState};
use crate::requests::context::Context;
use cluster::NodeId;
use fs::Time;
use fs::feed::Position;
use std::collections::BTreeMap;

/// The positions that the previous daemon has left.
pub(super) fn positions(mount_state: &MountState) -> Vec<Position> {
    Progress::read(mount_state)
        .positions
        .into_values()
        .collect()
}

#[derive(Default)]
pub(super) struct Progress {
    positions: BTreeMap<NodeId, Position>,
    /// A sweep must still cover the changes since this time.
    pub(super) unswept: Option<(Time, Concern)>,
    /// The time of the last gap that `status` notes, in seconds since 1970.
    pub(super) missed_at_s: Option<u64>,
    noted: Vec<Fact>,
}

impl Progress {
    /// A crash can leave a fact beside its successor. The older one only repeats some events.
    pub(super) fn read(mount_state: &MountState) -> Progress {
        let mut progress = Progress::default();
        for fact in mount_state.facts() {
            match fact {
                Fact::Followed { writer, words } => {
                    progress.advance(Position::from_words(writer, words));
                }
                Fact::Unswept { since_ns, concern } => {
                    let since = Time::from_nanos(since_ns);
                    let other = progress.unswept.unwrap_or((since, concern));
                    progress.unswept = Some((since.min(other.0), concern.max(other.1)));
                }
                Fact::Missed { at_s } => {
                    progress.missed_at_s = progress.missed_at_s.max(Some(at_s))
                }
                _ => continue,
            }
            progress.noted.push(fact);
        }
        progress
    }

    pub(super) fn advance(&mut self, position: Position) {
        self.positions.insert(position.writer, position);
    }

    pub(super) fn clear(&mut self) {
        self.positions.clear();
        self.unswept = None;
        self.missed_at_s = None;
    }

    pub(super) async fn save(&mut self, cx: &Context) {
        // A gap comes first, because the position behind it hides it.
        let unswept = self.unswept.map(|(since, concern)| Fact::Unswept {
            since_ns: since.as_nanos(),
            concern,
        });
        let missed = self.missed_at_s.map(|at_s| Fact::Missed { at_s });
        let followed = self.positions.values().map(|position| Fact::Followed {
            writer: position.writer,
            words: position.to_words(),
        });
        let facts = Vec::from_iter(unswept.into_iter().chain(missed).chain(followed));
        if facts == self.noted {
            return;
        }

        // The mount state belongs to the next process once the quiescer is shut.
        let _pass = cx.quiescer.enter_unlisted().await;
        for fact in &facts {
            cx.mount_state.note(*fact);
        }
        for fact in self.noted.iter().filter(|fact| !facts.contains(fact)) {
            cx.mount_state.erase(*fact);
        }
        self.noted = facts;
    }
}
