//! Tells the client of a command how far that has got.

use reports::answer::Answer;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The pause between two looks at the state.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A command tells its client this often that it still waits.
const PROGRESS: Duration = Duration::from_secs(1);

pub(crate) type Answers = mpsc::Sender<Answer>;

pub(crate) async fn note(answers: &Answers, text: impl Into<String>) {
    let _ = answers.send(Answer::Note { text: text.into() }).await;
}

/// Paces the looks of a command, and tells its client that it still waits.
pub(crate) struct Pace<'a> {
    answers: &'a Answers,
    told: Instant,
}

impl<'a> Pace<'a> {
    pub(crate) fn new(answers: &'a Answers) -> Pace<'a> {
        Pace {
            answers,
            told: Instant::now(),
        }
    }

    pub(crate) async fn wait(&mut self, text: impl FnOnce() -> String, done: usize, total: usize) {
        if self.told.elapsed() >= PROGRESS {
            self.told = Instant::now();
            let _ = self.answers.try_send(Answer::Progress {
                text: text(),
                done: done as u64,
                total: total as u64,
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}
