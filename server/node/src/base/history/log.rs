//! One node's copy of the history. Pure.
//!
//! Each entry has a random id, and a *position* after all entries that its node knew at the time.
//! Nodes compare a digest for each *page* of positions, and send each other the pages that differ.
//!
//! Invariants:
//! - Nodes that have merged the same entries have the same log, whatever the order.
//! - A full log drops its lowest positions. No date decides that, so a wrong clock wipes nothing.

use reports::history::{CommandOutcome, Happening, HistoryEntry, ProblemSpan};
use reports::problem::ProblemId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most entries in the log.
const ENTRIES_MAX: usize = 10_000;
/// A longer text is cut.
const TEXT_BYTES_MAX: usize = 500;
/// The number of positions on a page.
const PAGE_POSITIONS: u64 = 100;
/// A message takes no further page once it has this many entries.
const MESSAGE_ENTRIES: usize = 1000;

/// An entry with its place in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEntry {
    position: u64,
    id: u64,
    entry: HistoryEntry,
}

/// The question with which a node begins an exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistoryOffer {
    /// The entries that it has added or changed since its last offer.
    entries: Vec<LoggedEntry>,
    /// The number and the digest of each of its pages.
    digests: Vec<(u64, u64)>,
}

/// The entries that the asking node may lack.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HistoryNews {
    pub entries: Vec<LoggedEntry>,
    /// Whether the answering node may lack its own newest commands.
    #[serde(default)]
    pub lacks_commands: bool,
}

/// The entries that a node knows.
#[derive(Debug, Default)]
pub struct HistoryLog {
    /// By position and id.
    entries: BTreeMap<(u64, u64), LoggedEntry>,
    /// The entries that this node has added or changed since its last offer.
    unoffered: Vec<LoggedEntry>,
    changes: u64,
    /// Why this node cannot read the records of its newest commands.
    pub spool_failure: Option<String>,
}

impl LoggedEntry {
    /// The outcome of a command. `None` for an entry about a problem.
    fn outcome(&self) -> Option<CommandOutcome> {
        match self.entry.what {
            Happening::Command { outcome, .. } => Some(outcome),
            _ => None,
        }
    }

    fn page(&self) -> u64 {
        self.position / PAGE_POSITIONS
    }

    /// This entry's part of the digest of its page. The id is random, so a sum of ids is a good
    /// digest. The rotation lets it change with the outcome of a command.
    fn digest(&self) -> u64 {
        let rotation = self.outcome().map_or(0, |outcome| outcome as u32);
        self.id.rotate_left(rotation)
    }
}

impl HistoryLog {
    /// Adds an entry of this node. If the log has this id already, only the outcome changes.
    pub fn record(&mut self, id: u64, mut entry: HistoryEntry) {
        if entry.text.len() > TEXT_BYTES_MAX {
            let end = entry.text.floor_char_boundary(TEXT_BYTES_MAX);
            entry.text.replace_range(end.., "…");
        }

        let last = self.entries.keys().next_back();
        let mut position = last.map_or(0, |(position, _)| position.saturating_add(1));
        if let Some(known) = self.entries.values().rfind(|known| known.id == id) {
            position = known.position;
            entry.time_ms = known.entry.time_ms;
        }

        let logged = LoggedEntry {
            position,
            id,
            entry,
        };
        let has_changed = self.insert(logged.clone());
        if has_changed && self.unoffered.len() < MESSAGE_ENTRIES {
            self.unoffered.push(logged);
        }
    }

    /// Gives a node's running commands the outcome `Unknown`, because nobody will report their end.
    /// It spares those whose ids are in `still_running`.
    pub fn give_up_on_commands(&mut self, node: &str, still_running: &[u64]) {
        let is_lost = |logged: &&LoggedEntry| {
            logged.outcome() == Some(CommandOutcome::Running)
                && logged.entry.node == node
                && !still_running.contains(&logged.id)
        };
        for mut logged in Vec::from_iter(self.entries.values().filter(is_lost).cloned()) {
            if let Happening::Command { outcome, .. } = &mut logged.entry.what {
                *outcome = CommandOutcome::Unknown;
            }
            self.record(logged.id, logged.entry);
        }
    }

    /// Adds the entries of a file or of another node.
    pub fn merge(&mut self, entries: Vec<LoggedEntry>) {
        for logged in entries {
            self.insert(logged);
        }
    }

    /// Adds an entry, or replaces a known one whose outcome says less. A full log drops its lowest
    /// position, which may be the new entry. Returns whether the log has changed.
    fn insert(&mut self, logged: LoggedEntry) -> bool {
        let key = (logged.position, logged.id);
        let known = self.entries.get(&key);
        if known.is_some_and(|known| known.outcome() >= logged.outcome()) {
            return false;
        }

        self.entries.insert(key, logged);
        if self.entries.len() > ENTRIES_MAX {
            self.entries.pop_first();
        }
        let is_kept = self.entries.contains_key(&key);
        self.changes += u64::from(is_kept);
        is_kept
    }

    /// A number that grows with each change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The time of the entry that was recorded last, or 0 if the log is empty.
    pub fn newest_time_ms(&self) -> u64 {
        let newest = self.entries.values().next_back();
        newest.map_or(0, |logged| logged.entry.time_ms)
    }

    /// All entries, for the file.
    pub fn to_vec(&self) -> Vec<LoggedEntry> {
        self.entries.values().cloned().collect()
    }

    /// The digest of each page, by its number.
    fn digests(&self) -> BTreeMap<u64, u64> {
        let mut digests = BTreeMap::<u64, u64>::new();
        for logged in self.entries.values() {
            let digest = digests.entry(logged.page()).or_default();
            *digest = digest.wrapping_add(logged.digest());
        }
        digests
    }

    /// Takes this node's new entries and its digests, with which it begins an exchange. A node that
    /// misses the offer gets these entries when it begins an exchange itself.
    pub(crate) fn offer(&mut self) -> HistoryOffer {
        HistoryOffer {
            entries: std::mem::take(&mut self.unoffered),
            digests: Vec::from_iter(self.digests()),
        }
    }

    /// Takes the entries of an offer, and returns the newest pages that still differ.
    pub(crate) fn answer(&mut self, offer: HistoryOffer) -> HistoryNews {
        self.merge(offer.entries);
        let theirs = BTreeMap::from_iter(offer.digests);

        let mut entries = Vec::new();
        for (page, digest) in self.digests().into_iter().rev() {
            if theirs.get(&page) != Some(&digest) && entries.len() < MESSAGE_ENTRIES {
                entries.extend(self.entries_on(page).cloned());
            }
        }
        HistoryNews {
            entries,
            lacks_commands: self.spool_failure.is_some(),
        }
    }

    fn entries_on(&self, page: u64) -> impl Iterator<Item = &LoggedEntry> {
        let first_position = page * PAGE_POSITIONS;
        let from_page = self.entries.range((first_position, u64::MIN)..);
        let later = from_page.map(|(_, logged)| logged);
        later.take_while(move |logged| logged.page() == page)
    }

    /// The entries in the order of their times. Several nodes report the same problem, and only the
    /// first of them counts.
    pub fn timeline(&self, now_s: u64) -> Vec<&HistoryEntry> {
        let mut timeline = Vec::from_iter(self.entries.values().map(|logged| &logged.entry));
        // An entry that a wrong clock has dated in the future sorts first, so that it does not hide
        // the newest ones.
        timeline.sort_by_key(|entry| {
            let is_past = !reports::rules::date::is_in_future(entry.time_ms / 1000, now_s);
            (is_past, entry.time_ms)
        });

        // An entry about a problem stays only if it changes whether that problem lasts.
        let mut lasts_by_problem = BTreeMap::new();
        timeline.retain(|entry| {
            let (problem, lasts) = match &entry.what {
                Happening::Command { .. } => return true,
                Happening::ProblemBegan(problem) => (problem, true),
                Happening::ProblemEnded(problem) => (problem, false),
            };
            let lasted_before = lasts_by_problem.insert(problem.id(), lasts);
            lasted_before != Some(lasts)
        });
        timeline
    }

    /// The beginnings of the problems that have no end yet.
    pub fn lasting_problems(&self, now_s: u64) -> BTreeMap<ProblemId, HistoryEntry> {
        let mut lasting = BTreeMap::new();
        for entry in self.timeline(now_s) {
            match &entry.what {
                Happening::Command { .. } => None,
                Happening::ProblemBegan(problem) => lasting.insert(problem.id(), entry.clone()),
                Happening::ProblemEnded(problem) => lasting.remove(&problem.id()),
            };
        }
        lasting
    }

    /// The beginning and the end of each problem, in the order of the beginnings.
    pub fn problem_spans(&self, now_s: u64) -> Vec<ProblemSpan> {
        let mut spans = Vec::new();
        // The index in `spans` of each problem that has no end yet.
        let mut lasting = BTreeMap::new();
        for entry in self.timeline(now_s) {
            let time_s = entry.time_ms / 1000;
            match &entry.what {
                Happening::Command { .. } => {}
                Happening::ProblemBegan(problem) => {
                    lasting.insert(problem.id(), spans.len());
                    spans.push(ProblemSpan {
                        problem: problem.clone(),
                        began_s: time_s,
                        ended_s: None,
                    });
                }
                Happening::ProblemEnded(problem) => {
                    if let Some(index) = lasting.remove(&problem.id()) {
                        spans[index].ended_s = Some(time_s);
                    }
                }
            }
        }
        // A wrong clock has dated these, so they have no place on a time axis.
        spans.retain(|span| !reports::rules::date::is_in_future(span.began_s, now_s));
        spans
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::history::RecordedProblem;
    use reports::problem::{ProblemSubject, Severity};

    fn entry(time_s: u64, what: Happening) -> HistoryEntry {
        HistoryEntry {
            time_ms: 1000 * time_s,
            node: "n1".into(),
            text: "ä".repeat(3),
            what,
        }
    }

    fn command(time_s: u64, outcome: CommandOutcome) -> HistoryEntry {
        let user = "anna".into();
        entry(time_s, Happening::Command { user, outcome })
    }

    fn log_of(ids: std::ops::Range<u64>, time_s: u64) -> HistoryLog {
        let mut log = HistoryLog::default();
        for (position, id) in (0..).zip(ids) {
            log.insert(LoggedEntry {
                position,
                id: id.wrapping_mul(0x9e37_79b9_7f4a_7c15),
                entry: command(time_s, CommandOutcome::Ok),
            });
        }
        log
    }

    /// Returns the number of entries in the reply.
    fn exchange(asking: &mut HistoryLog, asked: &mut HistoryLog) -> usize {
        let news = asked.answer(asking.offer()).entries;
        let count = news.len();
        asking.merge(news);
        count
    }

    #[test]
    fn separated_logs_become_equal_and_quiet() {
        let mut one = log_of(1..9000, 5);
        let mut other = log_of(20_000..23_000, 5);
        for _ in 0..20 {
            exchange(&mut one, &mut other);
            exchange(&mut other, &mut one);
        }
        assert_eq!(one.entries.len(), ENTRIES_MAX);
        assert_eq!(one.to_vec(), other.to_vec());
        assert_eq!(exchange(&mut one, &mut other), 0);
    }

    #[test]
    fn a_wrong_clock_wipes_nothing() {
        let mut log = log_of(1..ENTRIES_MAX as u64 + 1, 4_000_000_000);
        log.record(7, command(100, CommandOutcome::Failed));
        let timeline = log.timeline(100);
        assert_eq!(timeline.len(), ENTRIES_MAX);
        assert_eq!(timeline[ENTRIES_MAX - 1].time_ms, 100_000);
    }

    #[test]
    fn an_outcome_reaches_the_other_nodes() {
        let [mut own, mut other] = [(); 2].map(|()| HistoryLog::default());
        for id in [1, 2] {
            own.record(id, command(5, CommandOutcome::Running));
        }
        exchange(&mut own, &mut other);
        let early = other.to_vec();

        own.give_up_on_commands("n1", &[2]);
        own.record(2, command(9, CommandOutcome::Ok));
        exchange(&mut other, &mut own);
        other.merge(early);
        let ended = [CommandOutcome::Unknown, CommandOutcome::Ok].map(|end| command(5, end));
        assert_eq!(other.timeline(9), [&ended[0], &ended[1]]);
    }

    #[test]
    fn a_problem_counts_once_for_all_nodes() {
        let problem = RecordedProblem {
            code: "node_down".into(),
            subject: ProblemSubject::default(),
            level: Severity::Warning,
        };
        let mut log = HistoryLog::default();
        for time_s in [1, 2, 30] {
            let began = Happening::ProblemBegan(problem.clone());
            log.record(time_s, entry(time_s, began));
        }
        for time_s in [10, 11] {
            let ended = Happening::ProblemEnded(problem.clone());
            log.record(time_s, entry(time_s, ended));
        }

        let spans = log.problem_spans(40);
        let times = Vec::from_iter(spans.iter().map(|span| (span.began_s, span.ended_s)));
        assert_eq!(times, [(1, Some(10)), (30, None)]);
        assert_eq!(log.timeline(40).len(), 3);
    }

    #[test]
    fn a_long_text_is_cut() {
        let mut long = command(1, CommandOutcome::Ok);
        long.text = "€".repeat(TEXT_BYTES_MAX);
        let mut log = HistoryLog::default();
        log.record(1, long);
        assert_eq!(log.timeline(1)[0].text, "€".repeat(166) + "…");
    }
}
