//! Paces background work, so that programs keep most of the time.
//!
//! After each piece, the work pauses for a multiple of the time that the piece took, if programs
//! have been active. So an idle cluster costs it nothing, a light load little, and no load can stop
//! it.

use crate::BoxFuture;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How much time some background work leaves to programs.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    /// A pause lasts this many times as long as the piece before it.
    pub factor: u32,
    /// The longest pause. A piece that takes longer has waited for a fault, not for a disk.
    pub pause_max: Duration,
}

/// The pace of one piece of background work. *Activity* is any counter that changes while programs
/// work.
#[derive(Debug)]
pub struct Pace {
    share: Share,
    began: Instant,
    pause: Duration,
    activity: Option<u64>,
}

impl Pace {
    /// Begins the first piece, with the activity if the caller knows it.
    #[must_use]
    pub fn new(share: Share, activity: Option<u64>) -> Pace {
        Pace {
            share,
            began: Instant::now(),
            pause: Duration::ZERO,
            activity,
        }
    }

    /// Ends a piece. Pauses if programs have been active since the last call, and returns whether
    /// it did.
    pub fn give_way(&mut self, activity: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            self.pause = (self.began.elapsed() * self.share.factor).min(self.share.pause_max);
            self.give_way_again(activity).await
        })
    }

    /// Repeats the last pause if programs have stayed active.
    pub fn give_way_again(&mut self, activity: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let is_busy = self
                .activity
                .replace(activity)
                .is_some_and(|before| before != activity);
            if is_busy {
                sleep(self.pause).await;
            }
            self.began = Instant::now();
            is_busy
        })
    }

    /// Ends a piece with a pause in any case. This suits work that cannot see the programs that it
    /// hinders.
    pub fn rest(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.activity = Some(0);
            self.give_way(1).await;
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_busy_programs_cause_pauses() {
        let ms = Duration::from_millis;
        let mut pace = Pace::new(
            Share {
                factor: 3,
                pause_max: ms(100),
            },
            Some(0),
        );
        for (piece, activity, pause) in [(10, 0, 0), (10, 1, 30), (900, 2, 100), (10, 2, 0)] {
            sleep(ms(piece)).await;
            let began = Instant::now();
            assert_eq!(
                (pace.give_way(activity).await, began.elapsed()),
                (pause > 0, ms(pause))
            );
        }
    }
}
