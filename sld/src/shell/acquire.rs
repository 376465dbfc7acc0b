//! Takes the tokens of an operation.

use super::disk::PulsarDisk;
use super::node::Node;
use crate::absence::Courtesy;
use crate::api::{Mode, ObjectId, Purpose, TokenSet, Want};
use crate::planted::Bug;
use cluster::shell::tally;
use std::sync::Arc;

/// Most operations need so few tokens that their list needs no allocation.
pub(super) type Wants = smallvec::SmallVec<Want, 3>;

/// Tokens in use by one operation. Dropping the set ends that use.
pub(super) struct Held {
    pub(super) node: Arc<Node>,
    pub(super) generation: u64,
    pub(super) held: Wants,
}

impl Drop for Held {
    fn drop(&mut self) {
        let ended = self.node.look(|t| {
            let now = || self.node.cluster.now();
            let ends = |want: &&Want| t.holder.try_done(self.generation, **want, now);
            self.held.iter().take_while(ends).count()
        });
        if ended == self.held.len() {
            return;
        }

        self.node.step(|t, now, step| {
            t.with(now, step, |h, out| {
                for (object, mode) in &self.held[ended..] {
                    h.done(self.generation, *object, *mode, out);
                }
            });
        });
    }
}

/// Sorts wants into the order in which all operations take tokens, so that they cannot deadlock.
/// The stronger of two wants for one object stays.
pub(super) fn sorted(wants: &[Want]) -> Wants {
    let mut wants = Wants::from(wants);
    wants.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
    wants.dedup_by_key(|w| w.0);
    wants
}

impl PulsarDisk {
    /// Whether this handle may use the tokens and blocks that the node has in memory.
    pub(super) fn trusts_memory(&self) -> bool {
        if self.purpose == Purpose::LastKnown {
            !self.shared.node.is_stopped()
        } else {
            self.shared.node.serving()
        }
    }

    /// Takes sorted tokens if that needs neither a message nor a wait.
    pub(super) fn try_tokens(&self, wants: &[Want]) -> Option<TokenSet> {
        if !self.trusts_memory() || self.gives_way(wants) {
            return None;
        }

        let generation = self.shared.node.look_state(|state| {
            if state.absence.is_some() || self.is_reverting() {
                return None;
            }

            let holder = &mut state.tokens.holder;
            let is_look_up = |mode| self.is_look_up(mode);
            let note = |object, is_first| self.note_use(object, is_first);
            let is_granted = match self.purpose {
                Purpose::Events => holder.try_acquire(wants),
                _ => holder.try_use(wants, is_look_up, note),
            };
            is_granted.then(|| holder.generation())
        })?;
        let tokens = Held {
            node: self.shared.node.clone(),
            generation,
            held: Wants::from(wants),
        };
        self.check_lineage().ok()?;
        Some(TokenSet::new(tokens))
    }

    /// Waits for sorted tokens of one generation. Returns `None` if this handle may not use them by
    /// then.
    pub(super) async fn wait_tokens(&self, wants: &[Want], generation: u64) -> Option<TokenSet> {
        let node = &self.shared.node;
        if wants.len() > 1 {
            node.step(|t, now, step| t.with(now, step, |h, out| h.ask_together(wants, out)));
        }

        // If the wait fails or is cancelled, this gives back the tokens that have come so far.
        let mut tokens = Held {
            node: node.clone(),
            generation,
            held: Wants::new(),
        };
        for &(object, mode) in wants {
            node.wait_token(object, mode, generation).await?;
            tokens.held.push((object, mode));
        }

        // The death of the last holder may have ended the wait.
        if !node.serving() || self.gives_way(wants) || self.is_reverting() {
            return None;
        }
        self.check_lineage().ok()?;
        if self.purpose != Purpose::Events {
            node.look(|t| {
                for &(object, mode) in wants {
                    let is_first = t.holder.begins_use(object, self.is_look_up(mode));
                    self.note_use(object, is_first);
                }
            });
        }
        Some(TokenSet::new(tokens))
    }

    fn is_look_up(&self, mode: Mode) -> bool {
        let has_free_reads = self.shared.node.options.planted.is(Bug::FreeReads);
        self.purpose == Purpose::LookUp || has_free_reads && mode == Mode::Shared
    }

    /// Notes that an operation has got a token. Absent nodes ask for the first use under a grant.
    fn note_use(&self, object: ObjectId, is_first: bool) {
        tally::TOKEN_USES.count();
        if is_first {
            self.shared.node.uses.lock().note(object);
        }
    }

    /// Whether this handle must leave these objects alone, for the sake of an absent node.
    pub(super) fn gives_way(&self, wants: &[Want]) -> bool {
        self.purpose == Purpose::Upkeep
            && wants
                .iter()
                .any(|(object, _)| matches!(object, ObjectId::Inode(_)))
            && self.shared.node.courtesy(Courtesy::is_due)
    }
}
