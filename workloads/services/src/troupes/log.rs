//! The end of a troupe's log in memory, and the ids of its last calls.
//!
//! Invariant: the calls get their verdicts in their order. Nested calls and verdicts belong to the
//! first call without one.

use super::Call;
use super::member::{Digest, Expected, Index, LoggedCall, NestedAnswer};
use crate::catalog::Edition;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The number of calls whose ids the troupe knows.
const IDS_MAX: usize = 100_000;
/// Larger verdicts stay in the journal alone.
const KNOWN_BYTES_MAX: usize = 512;
/// One order to a member has at most this many calls.
const BATCH_CALLS_MAX: usize = 512;
/// An order takes no further call beyond this size.
const BATCH_BYTES_MAX: usize = 2 << 20;

/// A call's reply, or why it is void.
pub(super) type Verdict = Result<Bytes, String>;

/// A version of the troupe's program.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Version {
    pub edition: Edition,
    pub command: Vec<String>,
    /// It may answer the calls before this one in any way.
    pub excused: Index,
    /// Members with earlier versions have another state.
    pub oldest_peer: Edition,
}

/// A record is a sequence of these. New variants go to the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    Call(Call),
    Nested(Digest, NestedAnswer),
    Verdict(Verdict),
    Version(Version),
    /// Some replies to one call have differed.
    Disagreement,
}

#[derive(Debug)]
pub(super) struct Logged {
    pub call: Call,
    pub nested: Vec<(Digest, NestedAnswer)>,
    pub verdict: Option<Verdict>,
}

impl Logged {
    fn bytes(&self) -> usize {
        let answers = self
            .nested
            .iter()
            .map(|(_, answer)| answer)
            .chain(&self.verdict);
        self.call.line.len() + answers.flatten().map(Bytes::len).sum::<usize>()
    }
}

#[derive(Debug, Default)]
pub(super) struct Log {
    /// The index of the first call in memory.
    pub base: Index,
    calls: VecDeque<Logged>,
    /// The number of verdicts.
    pub decided: Index,
    pub version: Version,
    pub disagreements: u64,
}

impl Log {
    /// The number of all calls.
    pub(super) fn end(&self) -> Index {
        self.base + self.calls.len() as Index
    }

    pub(super) fn get(&self, index: Index) -> Option<&Logged> {
        self.calls.get(index.checked_sub(self.base)? as usize)
    }

    /// The size of the calls in memory from this index on.
    pub(super) fn bytes_from(&self, index: Index) -> usize {
        self.calls
            .iter()
            .skip(index.saturating_sub(self.base) as usize)
            .map(Logged::bytes)
            .sum()
    }

    pub(super) fn apply(&mut self, entry: Entry) {
        match (
            entry,
            self.calls.get_mut((self.decided - self.base) as usize),
        ) {
            (Entry::Call(call), _) => self.calls.push_back(Logged {
                call,
                nested: Vec::new(),
                verdict: None,
            }),
            (Entry::Nested(digest, answer), Some(first)) => first.nested.push((digest, answer)),
            (Entry::Verdict(verdict), Some(first)) => {
                first.verdict = Some(verdict);
                self.decided += 1;
            }
            (Entry::Nested(..) | Entry::Verdict(_), None) => {}
            (Entry::Version(version), _) => self.version = version,
            (Entry::Disagreement, _) => self.disagreements += 1,
        }
    }

    /// Forgets the calls before this index that have their verdicts.
    pub(super) fn forget(&mut self, before: Index) {
        let count = before.min(self.decided).saturating_sub(self.base);
        self.calls.drain(..count as usize);
        self.base += count;
    }

    /// Forgets old calls until the rest has about this number and size.
    pub(super) fn shrink_to(&mut self, count: usize, bytes: usize) {
        let sums = self.calls.iter().rev().take(count).scan(0, |sum, call| {
            Some(std::mem::replace(sum, *sum + call.bytes()))
        });
        self.forget(self.end() - sums.take_while(|sum| *sum < bytes).count() as Index);
    }

    /// The steps from `first` up to `end`, for a program that is excused from some. Only those that
    /// it may begin have their lines.
    pub(super) fn steps(
        &self,
        first: Index,
        end: Index,
        excused: Index,
        may_begin: impl Fn(Index) -> bool,
    ) -> Vec<LoggedCall> {
        let mut steps = Vec::new();
        let mut bytes = 0;
        for (index, logged) in (first..end)
            .map_while(|index| Some((index, self.get(index)?)))
            .take(BATCH_CALLS_MAX)
        {
            let expected = logged.verdict.as_ref().map(|verdict| match verdict {
                Err(_) => Expected::Void,
                Ok(_) if index < excused => Expected::Anything,
                Ok(reply) => Expected::Reply(Digest::of(reply)),
            });
            let line = may_begin(index).then(|| logged.call.line.clone());
            bytes += if line.is_some() { logged.bytes() } else { 0 };
            steps.push(LoggedCall {
                line,
                nested: logged.nested.clone(),
                expected,
            });
            if bytes >= BATCH_BYTES_MAX {
                break;
            }
        }

        steps
    }
}

/// A call with an id.
pub(super) struct Known {
    id: Digest,
    pub line: Digest,
    /// Its verdict, if that is short.
    pub verdict: Option<Verdict>,
}

/// The last calls, by their ids.
#[derive(Default)]
pub(super) struct Ids {
    indexes: BTreeMap<Digest, Index>,
    known: VecDeque<Known>,
    base: Index,
}

impl Ids {
    /// Follows an entry that the log is about to get.
    pub(super) fn note(&mut self, entry: &Entry, log: &Log) {
        match entry {
            Entry::Call(call) => {
                let id = Digest::of(call.id.as_deref().unwrap_or_default());
                self.indexes.insert(id, log.end());
                self.known.push_back(Known {
                    id,
                    line: Digest::of(&call.line),
                    verdict: None,
                });

                if self.known.len() > IDS_MAX {
                    if let Some(oldest) = self.known.pop_front() {
                        self.indexes.remove(&oldest.id);
                    }
                    self.base += 1;
                }
            }
            Entry::Verdict(verdict)
                if !verdict
                    .as_ref()
                    .is_ok_and(|reply| reply.len() > KNOWN_BYTES_MAX) =>
            {
                let known = log
                    .decided
                    .checked_sub(self.base)
                    .and_then(|at| self.known.get_mut(at as usize));
                if let Some(known) = known {
                    known.verdict = Some(verdict.clone());
                }
            }
            _ => {}
        }
    }

    pub(super) fn find(&self, id: &[u8]) -> Option<(Index, &Known)> {
        let index = *self.indexes.get(&Digest::of(id))?;
        Some((index, self.known.get((index - self.base) as usize)?))
    }
}
