//! Brings the changes of other nodes to the programs that watch a mount with `inotify`.
//!
//! One task for each mount follows the feed of changes (`relay`). It picks those that programs
//! watch (`scans`, `select`, `births`), merges repeated events (`pace`), and has `echo` raise them.
//! `event_state::reported` remembers the last event of each name. After a loss, a gap or a race,
//! `inspect` reads the truth, and `reported` finds the events that correct the watchers.
//!
//! Invariants:
//! - While the setting is off, the task sleeps, and nothing else of this module runs.
//! - The task pulls the changes. So it can only fall behind, and no writer waits for it.
//! - The mount state has a position only when all changes before it have had their events, or
//!   an equal change follows.

mod births;
mod inspect;
mod pace;
mod progress;
mod relay;
mod repair;
mod scans;
mod select;
mod unsure;

use crate::requests::context::Context;
use fs::feed::{Follower, News};
use relay::Relay;
use std::sync::{Arc, Weak};

/// Starts the task of a mount. Call this before the mount serves.
pub(crate) fn start(cx: &Arc<Context>) {
    // An echo begins at the file system's root, and would pull the shares from their places.
    if cx.pinned.is_some() || cx.border.is_some() {
        return;
    }
    let Some(follower) = cx.fs.follow(cx.id, &progress::positions(&cx.mount_state)) else {
        return;
    };

    let following = follow(Arc::downgrade(cx), follower);
    cx.spawn_until_stop(following);
}

async fn follow(mount: Weak<Context>, mut follower: Follower) {
    loop {
        if let News::On = follower.next().await {
            let Some(cx) = mount.upgrade() else { return };
            Box::pin(Relay::new(cx).run(&mut follower)).await;
        }
    }
}
