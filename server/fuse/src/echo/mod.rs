//! Makes the kernel raise `inotify` events for the changes of other nodes.
//!
//! A process repeats each change through a private mount, and the daemon answers that call without
//! changing anything. Such a call is an *echo*. `choice` picks the calls for an event, `batch`
//! prepares each one, `thread` orders it, `program` makes it, and `responder` answers its requests.
//!
//! Invariant: an echo changes no file.
//! - `serve::route` gives its requests to the `Responder`, which has only a `View`.
//! - The process uses a mount only after a request through that mount has arrived with its id.
//! - No program inherits that id while it counts (`process`).
//! - A later daemon refuses all requests of the process (`event_state::last_echo`).
//!
//! Excludes: which events are due (`watchers`).

mod batch;
mod choice;
mod event;
mod orders;
mod process;
pub mod program;
mod responder;
mod syscalls;
mod thread;
mod view;

pub(crate) use event::{Event, EventPlace};
pub(crate) use responder::Responder;

use crate::caller::Watches;
use crate::event_state::call::Call;
use crate::requests::context::Context;
use batch::{Batch, Survey};
use event::Inode;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Weak};
use thread::EchoThread;
use view::View;

/// The reason why a mount raises no events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("pulsard no longer serves it")]
    Ended,
    #[error(
        "pulsard cannot recognise its own calls there; mount it in the process namespace of \
         pulsard"
    )]
    Unrecognised,
    #[error("pulsard cannot make a private mount of it: {0}")]
    Unreachable(String),
    #[error("pulsard has no process pulsar-echo for it: {0}")]
    NoProcess(String),
    #[error("it is read-only as a whole; unmount it everywhere on this node, and mount it again")]
    ReadOnly,
}

/// Raises the events of one mount. Its drop ends the process.
pub(crate) struct Echo {
    mount: Weak<Context>,
    thread: EchoThread,
    /// Whether the process has passed its first challenge.
    is_recognised: bool,
    survey: Option<Survey>,
}

impl Echo {
    pub(crate) fn start(cx: &Arc<Context>) -> Result<Echo, Refusal> {
        let thread =
            EchoThread::start(cx).map_err(|error| Refusal::NoProcess(error.to_string()))?;
        Ok(Echo {
            mount: Arc::downgrade(cx),
            thread,
            is_recognised: false,
            survey: None,
        })
    }

    /// Raises events in their order, as far as a watch wants them. Returns the inodes whose events
    /// have failed. An empty batch tests whether echoes work.
    ///
    /// # Errors
    /// The remaining events are not raised. A later batch may work, except after `NoProcess`.
    pub(crate) async fn raise(
        &mut self,
        events: Vec<Event>,
        watches: &Watches,
    ) -> Result<Vec<Inode>, Refusal> {
        let view = View::of(self.mount.upgrade().ok_or(Refusal::Ended)?);
        let mut batch = Batch::new(view, &self.thread, watches, &mut self.survey);
        if events.is_empty() || !self.is_recognised {
            self.is_recognised = batch.perform(Call::Nothing).await?;
        }

        let mut missed = Vec::new();
        for event in events {
            missed.extend(batch.raise(event).await?);
        }
        Ok(missed)
    }
}
