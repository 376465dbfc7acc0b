//! Gives out the pins of tokens, and tells their owners when they are in the way.

use super::node::Node;
use crate::api::{ObjectId, TokenPin, TokenSet};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Its drop ends the pin.
struct Pinned {
    node: Arc<Node>,
    generation: u64,
    object: ObjectId,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let Pinned {
            generation, object, ..
        } = *self;
        self.node.step_state(|state, now, step| {
            state.pins.remove(&(generation, object));
            let tokens = &mut state.tokens;
            tokens.with(now, step, |holder, out| {
                holder.unpin(generation, object, out);
            });
        });
    }
}

impl Node {
    /// See [`crate::Disk::pin`].
    pub(super) fn pin(self: &Arc<Self>, object: ObjectId) -> Option<TokenPin> {
        let (owner, is_in_the_way) = oneshot::channel();
        let generation = self.step_state(|state, now, step| {
            let tokens = &mut state.tokens;
            if !tokens.with(now, step, |holder, out| holder.pin(object, out)) {
                return None;
            }

            let generation = tokens.holder.generation();
            state.pins.insert((generation, object), owner);
            Some(generation)
        })?;

        let pinned = Pinned {
            node: self.clone(),
            generation,
            object,
        };
        Some(TokenPin {
            guard: TokenSet::new(pinned),
            is_in_the_way,
        })
    }
}
