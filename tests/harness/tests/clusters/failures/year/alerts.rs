//! Reads the administrator's mail. Each trouble that needs a person must come once, its end must
//! come if it has one, and nothing else may come.

use super::Year;
use super::journal::Journal;
use harness::cluster::clock;
use std::collections::BTreeSet;
use std::time::Duration;

/// The file in the cluster's directory to which `sendmail` appends.
pub(super) const MAILS: &str = "mails";
/// An alert comes at most this long after its cause: a delay of 30 s, 30 s for the problems that
/// follow it, and the pauses between the looks of the daemons.
const DELAY_MAX: Duration = Duration::from_secs(75);

/// A problem's code, and a text that identifies its subject.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Trouble {
    code: &'static str,
    subject: String,
}

impl Trouble {
    pub(super) fn new(code: &'static str, subject: &str) -> Trouble {
        let subject = subject.to_owned();
        Trouble { code, subject }
    }

    fn is_in(&self, line: &str) -> bool {
        line.ends_with(&format!("[{}]", self.code)) && line.contains(&self.subject)
    }
}

#[derive(Default)]
pub(super) struct Inbox {
    /// The number of lines about problems that have been judged.
    read: usize,
    /// The troubles that an alert may name, each with the time at which that ends.
    allowed: Vec<(Trouble, Duration)>,
    /// The troubles whose beginning has come, and whose end has not.
    open: BTreeSet<Trouble>,
    /// The subjects whose troubles only a person can end.
    lasting: BTreeSet<String>,
    last_phase_end: Duration,
}

impl Inbox {
    /// Lets alerts name a trouble during this phase.
    pub(super) fn allow(&mut self, trouble: Trouble) {
        self.allowed.push((trouble, Duration::MAX));
    }

    pub(super) fn end_phase(&mut self) {
        self.last_phase_end = clock();
        for (_, until) in &mut self.allowed {
            *until = (*until).min(self.last_phase_end + DELAY_MAX);
        }
    }

    /// Judges the mails that are new.
    pub(super) fn read(&mut self, mails: &str, journal: &Journal) {
        let mails = mails.replace("\n  ", " ");
        let is_news = |line: &&str| {
            let labels = ["PROBLEM: ", "STILL A PROBLEM: ", "RESOLVED: "];
            labels.iter().any(|label| line.starts_with(label)) && line.ends_with(']')
        };

        // A paragraph also stands for the codes that it includes.
        let mut news = Vec::new();
        let mut head = "";
        for line in mails.lines() {
            if is_news(&line) {
                head = line;
                news.push(line.to_owned());
            } else if let Some(codes) = line.strip_prefix("This includes ") {
                let codes = codes.trim_end_matches('.').split(" and ");
                news.extend(codes.map(|code| format!("{head} [{code}]")));
            }
        }

        for line in news.iter().skip(self.read) {
            self.read += 1;
            journal.say(&format!("mail: {line}"));
            if !self.accept(line) {
                journal.find(&format!("nobody needs this alert: {line}"));
            }
        }
    }

    fn accept(&mut self, line: &str) -> bool {
        if line.starts_with("RESOLVED") {
            let before = self.open.len();
            self.open.retain(|trouble| !trouble.is_in(line));
            return self.open.len() < before;
        }

        let mut allowed = self.allowed.iter();
        let found = allowed.find(|(trouble, until)| trouble.is_in(line) && clock() <= *until);
        line.starts_with("PROBLEM")
            && found.is_some_and(|(trouble, _)| self.open.insert(trouble.clone()))
    }

    pub(super) fn is_open(&self, trouble: &Trouble) -> bool {
        self.open.contains(trouble)
    }

    /// A service's failures are forgotten only after ten minutes on one node.
    fn has_only_lasting_troubles(&self) -> bool {
        let open = self.open.iter();
        let open = open.filter(|trouble| trouble.code != "service_failing");
        let subjects = open.map(|trouble| &trouble.subject);
        self.lasting.iter().eq(BTreeSet::from_iter(subjects))
    }
}

impl Year {
    /// Causes a trouble, and waits for its alert.
    pub(super) fn cause(&self, trouble: &Trouble, fault: impl FnOnce()) {
        self.inbox.lock().allow(trouble.clone());
        fault();
        self.await_that(&format!("an alert names {trouble:?}"), || {
            self.inbox.lock().is_open(trouble)
        });
    }

    /// Like `cause`, for a trouble that must still be open at the end.
    pub(super) fn cause_for_good(&self, trouble: &Trouble, fault: impl FnOnce()) {
        self.inbox.lock().lasting.insert(trouble.subject.clone());
        self.cause(trouble, fault);
    }

    pub(super) fn check_alerts(&self) {
        let last_chance = self.inbox.lock().last_phase_end + DELAY_MAX;
        std::thread::sleep(last_chance.saturating_sub(clock()));

        let lasting = self.inbox.lock().lasting.clone();
        let what = format!("the mails leave only the troubles of {lasting:?} open");
        self.await_that(&what, || self.inbox.lock().has_only_lasting_troubles());
        let open = self.inbox.lock().open.clone();
        self.journal.say(&format!("still open: {open:?}"));
    }
}
