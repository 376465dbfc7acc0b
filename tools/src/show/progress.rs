//! Shows the progress of long work: one changing line on a terminal, and nothing elsewhere.

use daemon::control::Request;
use daemon::control::client::Client;
use daemon::disks::prepare::Tell;
use failure::Outcome;
use indicatif::{ProgressBar, ProgressStyle};
use reports::answer::Answer;
use std::io::IsTerminal;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Work without a total, such as a wait, would show as complete.
fn template(total: u64) -> &'static str {
    if total == 0 {
        "{msg}"
    } else {
        "{msg} {wide_bar} {percent}%, {eta} left"
    }
}

/// The progress line. It appears with the first step.
#[derive(Clone, Default)]
pub(crate) struct Bar(Arc<OnceLock<ProgressBar>>);

impl Bar {
    /// Like [`Client::call_with`], with a line of progress that ends with the call.
    pub(crate) fn call(
        client: &Client,
        request: Request,
        fd: Option<OwnedFd>,
        idle: Duration,
        mut interim: impl FnMut(&Bar, Answer),
    ) -> Outcome<Answer> {
        let bar = Bar::default();
        let answer = client.call_with(request, fd, idle, |answer| interim(&bar, answer));
        bar.clear();
        answer
    }

    pub(crate) fn show(&self, text: &str, done: u64, total: u64) {
        if !std::io::stderr().is_terminal() {
            return;
        }

        let is_new = self
            .0
            .get()
            .and_then(ProgressBar::length)
            .is_none_or(|before| template(before) != template(total));
        let bar = self.0.get_or_init(|| ProgressBar::new(total));
        if is_new {
            bar.set_style(
                ProgressStyle::with_template(template(total))
                    .unwrap_or_else(|_| ProgressStyle::default_bar()),
            );
        }

        bar.set_length(total);
        bar.set_position(done);
        bar.set_message(text.to_owned());
    }

    /// Prints a line above the bar, to standard error.
    pub(crate) fn note(&self, text: &str) {
        let print = || tell!("{text}");
        self.0.get().map_or_else(print, |bar| bar.suspend(print));
    }

    pub(crate) fn tell(&self) -> Tell {
        let bar = self.clone();
        Arc::new(move |text, done, total| bar.show(text, done, total))
    }

    pub(crate) fn clear(&self) {
        if let Some(bar) = self.0.get() {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_shows_no_percentage() {
        assert_eq!(
            [0, 1].map(|total| template(total).contains("percent")),
            [false, true]
        );
    }
}
