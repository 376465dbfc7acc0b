//! Tells what the year is doing, and collects what is wrong.

use harness::cluster::clock;
use parking_lot::Mutex;
use std::time::Duration;

pub(super) struct Journal {
    begun: Duration,
    findings: Mutex<Vec<String>>,
}

impl Journal {
    pub(super) fn new() -> Journal {
        Journal {
            begun: clock(),
            findings: Mutex::default(),
        }
    }

    fn dated(&self, what: &str) -> String {
        let seconds = clock().saturating_sub(self.begun).as_secs();
        format!("[{:2}:{:02}] {what}", seconds / 60, seconds % 60)
    }

    pub(super) fn say(&self, what: &str) {
        println!("{}", self.dated(what));
    }

    /// Records something that fails the run at its end.
    pub(super) fn find(&self, what: &str) {
        self.say(&format!("FOUND: {what}"));
        self.findings.lock().push(self.dated(what));
    }

    pub(super) fn findings(&self) -> Vec<String> {
        self.findings.lock().clone()
    }
}
