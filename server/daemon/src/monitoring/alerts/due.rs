//! Decides what a destination must hear now. Pure.
//!
//! There is no queue of messages. Each attempt compares the problems of the present with what the
//! destination has been told, so a retry never delivers old news.
//!
//! Invariants:
//! - An alert calls a problem current only if this node's last report has confirmed it.
//! - An end follows only a beginning, and only if no node that answers still suspects the problem.
//!   If the problem is that of one node, this node must be among them.
//! - Another problem can keep a new one from being sent, but never one that is already open.

use super::book::{AlertBook, Told, problem_key};
use reports::problem::{LastingProblem, Problem, ProblemCode, ProblemId, ProblemWatch, Severity};
use std::collections::BTreeSet;

/// A problem that lasts is repeated at this interval.
const REPEAT_S: u64 = 86_400;
/// A problem that comes back within this time of its end counts as a return.
const SOON_S: u64 = 3600;
/// After this many returns in a row, a problem is flapping. Its end then waits for [`SOON_S`].
const FLAPPING_RETURNS: u32 = 3;

/// One failure often causes several problems within seconds. A warning waits for the others until
/// it is this old, so that they share a message.
const GATHER_S: u64 = 60;

/// After this many messages about the members of one set within [`SOON_S`], the next ones wait.
const MESSAGES_AT_ONCE: usize = 3;
/// They then gather for this long after the last message.
const CROWD_GATHER_S: u64 = 900;

/// The contents of one alert. Each entry is the record that its delivery adds to the book.
#[derive(Debug, Default)]
pub(super) struct Alert {
    /// The problems that are new, or have got worse. The worst comes first.
    pub began: Vec<Told>,
    /// Those that get their daily repetition.
    pub repeated: Vec<Told>,
    pub ended: Vec<Told>,
    /// The others that last. They keep an end from reading as if all were well.
    pub open: Vec<Told>,
}

/// What this node has just heard from the others.
#[derive(Default)]
pub(super) struct Elsewhere {
    /// The keys of the problems that they suspect.
    pub suspected: BTreeSet<String>,
    /// The names of the nodes that have not answered.
    pub silent: BTreeSet<String>,
}

impl Elsewhere {
    fn suspects(&self, id: &ProblemId) -> bool {
        self.suspected.contains(&problem_key(id))
    }

    /// Some problems are known only to their own node, so its silence says nothing about them.
    fn rules_out(&self, id: &ProblemId) -> bool {
        let lacks_node = matches!(&id.subject.nodes[..], [node] if self.silent.contains(node));
        !lacks_node && !self.suspects(id)
    }
}

/// The problems that a destination has been told, and that speak for others with the same cause.
struct Speakers {
    /// If several nodes lack a quorum and reach each other, one alert covers all of them.
    has_cut_off: bool,
    /// One slow disk holds up the work of all nodes, so a stall speaks for those that are no worse.
    worst_stall: Option<Severity>,
}

impl Speakers {
    fn among(open: &[&Told], watch: &ProblemWatch, elsewhere: &Elsewhere) -> Speakers {
        let mut speakers = Speakers {
            has_cut_off: false,
            worst_stall: None,
        };
        for told in open {
            let problem = &told.problem;
            if problem.is(ProblemCode::CutOff) && elsewhere.suspects(&problem.id()) {
                speakers.has_cut_off = true;
            }
            if problem.is(ProblemCode::Stalled) {
                // A stall that has eased since its alert no longer explains a worse one.
                let level = watch.level_in_sight(&problem.id()).min(Some(problem.level));
                speakers.worst_stall = speakers.worst_stall.max(level);
            }
        }
        speakers
    }

    /// Whether a new problem needs no alert of its own.
    fn speak_for(&self, problem: &Problem) -> bool {
        match problem.code() {
            Some(ProblemCode::CutOff) => self.has_cut_off,
            Some(ProblemCode::Stalled) => self.worst_stall >= Some(problem.level),
            _ => problem.is_detail,
        }
    }
}

impl Told {
    pub(super) fn is_flapping(&self) -> bool {
        self.returns >= FLAPPING_RETURNS
    }
}

/// Whether the destination has just had several messages about other members of the same set.
fn is_in_crowd(word: &Told, book: &AlertBook, now_s: u64) -> bool {
    if !word.problem.is_one_of_many() {
        return false;
    }

    let mut ages_s = BTreeSet::new();
    for told in book.all_told(&word.destination) {
        let age_s = now_s.abs_diff(told.told_s);
        if told.problem.code_name() == word.problem.code_name() && age_s < SOON_S {
            ages_s.insert(age_s);
        }
    }
    ages_s.len() >= MESSAGES_AT_ONCE && ages_s.first() < Some(&CROWD_GATHER_S)
}

/// The words for those of the open problems that have ended.
fn ends_among(
    open: &[&Told],
    watch: &ProblemWatch,
    elsewhere: &Elsewhere,
    now_s: u64,
) -> Vec<Told> {
    let mut ends = Vec::new();
    for &last in open {
        let id = last.problem.id();
        let must_wait = last.is_flapping() && now_s.abs_diff(last.told_s) < SOON_S;
        let is_over = watch.rules_out(&id) && elsewhere.rules_out(&id);
        if is_over && !must_wait && !lasts_in_members(&last.problem, watch) {
            ends.push(Told {
                told_s: now_s,
                has_ended: true,
                ..last.clone()
            });
        }
    }
    ends
}

// Window rc.4: it has announced each set as one problem, which ends only with its last member.
fn lasts_in_members(set: &Problem, watch: &ProblemWatch) -> bool {
    let subject = &set.subject;
    let has_members = set.is_one_of_many() && !set.is(ProblemCode::SnapshotsPaused);
    let is_set = has_members || set.is(ProblemCode::MoveWaits);
    if !is_set || subject.item.is_some() || subject.disk.is_some() {
        return false;
    }

    watch.suspected().any(|member| {
        let is_in_fs = subject.fs.is_none() || subject.fs == member.subject.fs;
        let is_on_nodes = subject.nodes.is_empty() || subject.nodes == member.subject.nodes;
        member.code == set.code_name() && is_in_fs && is_on_nodes
    })
}

impl Alert {
    pub(super) fn due(
        book: &AlertBook,
        destination: &str,
        watch: &ProblemWatch,
        elsewhere: &Elsewhere,
        now_s: u64,
    ) -> Option<Alert> {
        let mutes = book.mutes(now_s);
        let is_muted = |id: &ProblemId| mutes.iter().any(|mute| mute.pattern.covers(id));
        // A clock may also jump back.
        let age_s = |told: &Told| now_s.abs_diff(told.told_s);

        let open = book.open(destination);
        let mut unmuted = open.clone();
        unmuted.retain(|told| !is_muted(&told.problem.id()));
        let speakers = Speakers::among(&unmuted, watch, elsewhere);

        let mut alert = Alert::default();
        let mut needs_repetition = false;
        for LastingProblem {
            problem, began_s, ..
        } in watch.confirmed()
        {
            let last = book.told(destination, &problem.id());
            let is_new = last.is_none_or(|last| last.has_ended);
            if is_new && speakers.speak_for(problem) || is_muted(&problem.id()) {
                continue;
            }
            // Whenever this could arrive, it would no longer be true.
            let item = problem.subject.item.as_deref();
            if problem.is(ProblemCode::AlertsUndelivered) && item == Some(destination) {
                continue;
            }

            let mut word = Told {
                destination: destination.into(),
                problem: problem.clone(),
                began_s: *began_s,
                told_s: now_s,
                has_ended: false,
                returns: 0,
            };
            match last {
                None => alert.began.push(word),
                Some(last) if last.has_ended => {
                    if age_s(last) < SOON_S {
                        word.returns = last.returns.saturating_add(1);
                    }
                    alert.began.push(word);
                }
                Some(last) => {
                    word.began_s = last.began_s;
                    let is_recent = |time_s| last.told_s < time_s && time_s <= now_s;
                    let has_recurred = problem.happened_s.is_some_and(is_recent);
                    if problem.level > last.problem.level || has_recurred {
                        alert.began.push(word);
                    } else {
                        needs_repetition |= age_s(last) >= REPEAT_S;
                        alert.open.push(word);
                    }
                }
            }
        }

        alert.keep_one_new_stall();
        let can_wait = |word: &Told| {
            word.problem.level < Severity::Bad && now_s.abs_diff(word.began_s) < GATHER_S
        };
        let expects_more = watch.about_to_begin().any(|id| !is_muted(id));
        if expects_more && !alert.began.is_empty() && alert.began.iter().all(can_wait) {
            return None;
        }

        // All problems share one repetition, so a day has only one.
        if needs_repetition {
            alert.repeated = std::mem::take(&mut alert.open);
        }

        alert.ended = ends_among(&open, watch, elsewhere, now_s);

        for words in [&mut alert.began, &mut alert.repeated, &mut alert.ended] {
            words.sort_by_key(|word| (std::cmp::Reverse(word.problem.level), word.began_s));
        }
        let has_news = !alert.repeated.is_empty() || alert.is_pressing(book, now_s);
        has_news.then_some(alert)
    }

    /// Whether it has news that cannot wait for further members of a set.
    fn is_pressing(&self, book: &AlertBook, now_s: u64) -> bool {
        let mut codes = BTreeSet::new();
        self.news().any(|word| {
            let is_urgent = word.problem.level >= Severity::Bad && !word.has_ended;
            is_urgent || codes.insert(word.problem.code_name()) && !is_in_crowd(word, book, now_s)
        })
    }

    /// Keeps the worst of the new stalls. One that names a disk is nearest to their cause.
    fn keep_one_new_stall(&mut self) {
        let problems = self.began.iter().map(|word| &word.problem);
        let stalls = problems.filter(|problem| problem.is(ProblemCode::Stalled));
        let best = stalls.max_by_key(|stall| (stall.level, !stall.disks.is_empty()));
        let Some(speaker) = best.map(Problem::id) else {
            return;
        };
        self.began
            .retain(|word| !word.problem.is(ProblemCode::Stalled) || word.problem.id() == speaker);
    }

    /// The entries that the book records after the delivery.
    pub(super) fn news(&self) -> impl Iterator<Item = &Told> {
        self.began.iter().chain(&self.repeated).chain(&self.ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::alerts::MutePattern;
    use reports::status::{Status, assess};
    use reports::testing::{facts, three, view};
    use std::time::Duration;

    /// Nodes that share a book, and get a report every five seconds.
    #[derive(Default)]
    struct Site {
        book: AlertBook,
        watches: [ProblemWatch; 2],
        now_s: u64,
        is_server_down: bool,
        /// Whether n1 has stopped to answer, which the reports do not show yet.
        is_n1_silent: bool,
    }

    fn report(codes: &[ProblemCode]) -> Status {
        let mut status = assess(&view(three()), &facts());
        for code in codes {
            status.raise(Problem::new(*code, "what", "action").of_item("x"));
        }
        status
    }

    impl Site {
        /// Returns each alert as the numbers of its beginnings, repetitions and ends.
        fn pass(&mut self, seconds: u64, codes: [&[ProblemCode]; 2]) -> Vec<[usize; 3]> {
            self.pass_with(seconds, &codes.map(report))
        }

        fn pass_with(&mut self, seconds: u64, reports: &[Status; 2]) -> Vec<[usize; 3]> {
            let mut sent = Vec::new();
            for _ in 0..seconds / 5 {
                self.now_s += 5;
                for (node, status) in reports.iter().enumerate() {
                    let uptime = Duration::from_secs(self.now_s);
                    self.watches[node].observe(status, uptime, self.now_s);
                    sent.extend(self.send(node));
                }
            }
            sent
        }

        fn send(&mut self, node: usize) -> Option<[usize; 3]> {
            let suspected = self.watches[1 - node].suspected().map(problem_key);
            let mut elsewhere = Elsewhere::default();
            if self.is_n1_silent && node == 1 {
                elsewhere.silent.insert("n1".into());
            } else {
                elsewhere.suspected.extend(suspected);
            }
            let watch = &self.watches[node];
            let due = Alert::due(&self.book, "a", watch, &elsewhere, self.now_s);
            let alert = due.filter(|_| !self.is_server_down)?;
            for word in alert.news() {
                self.book.record(word.clone());
            }
            Some([&alert.began, &alert.repeated, &alert.ended].map(Vec::len))
        }
    }

    const FULL: &[ProblemCode] = &[ProblemCode::FsFull];
    const WELL: [&[ProblemCode]; 2] = [&[], &[]];

    #[test]
    fn problems_begin_repeat_daily_and_end() {
        let mut site = Site::default();
        let both: &[_] = &[ProblemCode::FsFull, ProblemCode::FsFilling];
        assert_eq!(site.pass(3600, [FULL, FULL]), [[1, 0, 0]]);
        assert_eq!(site.pass(3600, [both, both]), [[1, 0, 0]]);
        site.watches = Default::default();
        assert_eq!(site.pass(REPEAT_S, [both, both]), [[0, 2, 0]]);
        assert_eq!(site.pass(3600, WELL), [[0, 0, 2]]);
    }

    #[test]
    fn warnings_of_one_failure_share_a_message() {
        let both: &[_] = &[ProblemCode::FsFull, ProblemCode::FsFilling];
        let mut site = Site::default();
        assert!(site.pass(20, [FULL, FULL]).is_empty());
        assert_eq!(site.pass(40, [both, both]), [[2, 0, 0]]);

        let urgent: &[_] = &[ProblemCode::NoCurrentCopy, ProblemCode::FsFull];
        assert_eq!(Site::default().pass(15, [urgent, urgent]), [[1, 0, 0]]);
    }

    #[test]
    fn one_witness_keeps_a_problem_open() {
        let mut site = Site::default();
        assert_eq!(site.pass(600, [&[], FULL]), [[1, 0, 0]]);
        assert_eq!(site.pass(600, WELL), [[0, 0, 1]]);
    }

    /// The report of a node with a problem that only it knows.
    fn own_report(node: &str, code: Option<ProblemCode>) -> Status {
        let mut status = report(&[]);
        status.node = node.into();
        status.current = code != Some(ProblemCode::CutOff);
        for node in &mut status.nodes {
            node.build.version = Some("1".into());
        }
        if let Some(code) = code {
            status.raise(Problem::new(code, "what", "action").of_node(node));
        }
        status
    }

    #[test]
    fn a_missed_answer_resolves_nothing() {
        let mut site = Site::default();
        let troubled = own_report("n1", Some(ProblemCode::RequestTimeout));
        let reports = [troubled, own_report("n2", None)];
        assert_eq!(site.pass_with(600, &reports), [[1, 0, 0]]);
        site.is_n1_silent = true;
        assert!(site.pass_with(5, &reports).is_empty());
    }

    #[test]
    fn a_minority_speaks_with_one_voice() {
        let mut site = Site::default();
        let [n1, n2] = ["n1", "n2"].map(|node| own_report(node, Some(ProblemCode::CutOff)));
        assert_eq!(site.pass_with(600, &[n1, n2.clone()]), [[1, 0, 0]]);
        let only_n2 = [own_report("n1", None), n2];
        assert_eq!(site.pass_with(600, &only_n2), [[0, 0, 1], [1, 0, 0]]);
    }

    #[test]
    fn a_detail_causes_no_second_alert() {
        let mut site = Site::default();
        let mut status = report(&[ProblemCode::DiskFaulted]);
        let reports = [status.clone(), status.clone()];
        assert_eq!(site.pass_with(600, &reports), [[1, 0, 0]]);

        let mut detail = Problem::new(ProblemCode::DiskNotOpened, "what", "action");
        detail.is_detail = true;
        status.raise(detail);
        assert!(site.pass_with(600, &[status.clone(), status]).is_empty());
        assert_eq!(site.pass(600, WELL), [[0, 0, 1]]);
    }

    /// The reports of both nodes while the work of these nodes has stalled.
    fn stalls_on(nodes: &[&str]) -> [Status; 2] {
        let mut status = own_report("n1", None);
        for node in nodes {
            status.raise(Problem::new(ProblemCode::Stalled, "what", "action").of_node(node));
        }
        [status.clone(), status]
    }

    #[test]
    fn one_stall_speaks_for_all_nodes() {
        let mut site = Site::default();
        assert_eq!(site.pass_with(20, &stalls_on(&["n2", "n3"])), [[1, 0, 0]]);
        let all = stalls_on(&["n1", "n2", "n3"]);
        assert!(site.pass_with(60, &all).is_empty());
        assert!(site.pass_with(10, &stalls_on(&["n1"])).is_empty());
        assert_eq!(site.pass_with(600, &stalls_on(&[])), [[0, 0, 1]]);
    }

    #[test]
    fn a_dead_nodes_stall_hides_no_other() {
        let mut site = Site::default();
        assert_eq!(site.pass_with(60, &stalls_on(&["n3"])), [[1, 0, 0]]);
        let mut reports = stalls_on(&["n2"]);
        for status in &mut reports {
            status.nodes[2].up = false;
        }
        assert_eq!(site.pass_with(60, &reports), [[1, 0, 0]]);
    }

    #[test]
    fn a_recurring_stall_hides_no_other() {
        let mut site = Site::default();
        let mut sent = Vec::new();
        for _ in 0..5 {
            sent.extend(site.pass_with(5, &stalls_on(&["n3"])));
            sent.extend(site.pass_with(120, &stalls_on(&[])));
        }
        assert_eq!(sent, [[1, 0, 0]]);
        assert_eq!(site.pass_with(60, &stalls_on(&["n2"])), [[1, 0, 0]]);
    }

    #[test]
    fn an_eased_stall_hides_no_worse_one() {
        let mut site = Site::default();
        assert_eq!(site.pass_with(60, &stalls_on(&["n3"])), [[1, 0, 0]]);

        let mut reports = stalls_on(&["n2"]);
        for status in &mut reports {
            let stall = Problem::new(ProblemCode::Stalled, "what", "action");
            status.raise(stall.with_severity(Severity::Warning).of_node("n3"));
        }
        assert_eq!(site.pass_with(60, &reports), [[1, 0, 0]]);
    }

    #[test]
    fn a_retry_brings_no_old_news() {
        let mut site = Site {
            is_server_down: true,
            ..Site::default()
        };
        site.pass(600, [FULL, FULL]);
        site.is_server_down = false;
        assert!(site.pass(600, WELL).is_empty());
    }

    #[test]
    fn a_flapping_problem_is_damped() {
        let mut site = Site::default();
        let mut count = 0;
        for _ in 0..90 {
            count += site.pass(60, [FULL, FULL]).len() + site.pass(60, WELL).len();
        }
        assert_eq!(count, 11);
        assert_eq!(site.pass(2 * SOON_S, WELL), [[0, 0, 1]]);
    }

    #[test]
    fn short_spells_cause_two_messages() {
        let mut site = Site::default();
        let mut sent = Vec::new();
        for _ in 0..180 {
            sent.extend(site.pass(5, [FULL, FULL]));
            sent.extend(site.pass(55, WELL));
        }
        assert_eq!(sent, [[1, 0, 0]]);
        assert_eq!(site.pass(2 * SOON_S, WELL), [[0, 0, 1]]);
    }

    /// The reports of both nodes while the first volumes are full.
    fn full_volumes(count: usize) -> [Status; 2] {
        let mut note = Problem::new(ProblemCode::QuotaFull, "what", "action").of_fs("dev");
        for number in 0..count {
            let member = note.member("what").of_item(format!("v{number}"));
            note.members.push(member);
        }
        let mut status = report(&[]);
        status.raise(note);
        [status.clone(), status]
    }

    #[test]
    fn each_member_has_its_alert_and_mute() {
        let mut site = Site::default();
        assert_eq!(site.pass_with(600, &full_volumes(1)), [[1, 0, 0]]);
        assert_eq!(site.pass_with(600, &full_volumes(2)), [[1, 0, 0]]);

        let pattern = MutePattern {
            code: "quota_full".into(),
            name: Some("v2".into()),
        };
        site.book.mute(pattern, None);
        assert_eq!(site.pass_with(600, &full_volumes(4)), [[1, 0, 0]]);
    }

    #[test]
    fn a_hundred_members_make_few_messages() {
        let mut site = Site::default();
        let mut sent = Vec::new();
        for count in 1..=100 {
            sent.extend(site.pass_with(15, &full_volumes(count)));
        }
        sent.extend(site.pass_with(CROWD_GATHER_S, &full_volumes(100)));
        assert!(sent.len() <= 5, "{sent:?}");
        assert_eq!(sent.iter().map(|counts| counts[0]).sum::<usize>(), 100);
    }

    #[test]
    fn an_upgrade_resolves_no_set() {
        let mut site = Site::default();
        assert_eq!(site.pass_with(600, &full_volumes(0)), [[1, 0, 0]]);
        assert_eq!(site.pass_with(600, &full_volumes(1)), [[1, 0, 0]]);
        let ends = site.pass(600, WELL);
        assert_eq!(ends.iter().map(|counts| counts[2]).sum::<usize>(), 2);
    }

    #[test]
    fn a_second_loss_is_told() {
        let mut site = Site::default();
        for happened_s in [0, 700] {
            let mut loss = Problem::new(ProblemCode::DataLost, "what", "action");
            loss.happened_s = Some(happened_s);
            let mut status = report(&[]);
            status.raise(loss);
            assert_eq!(site.pass_with(600, &[status.clone(), status]), [[1, 0, 0]]);
        }
    }

    #[test]
    fn a_mute_covers_only_its_subject() {
        for (name, alerts) in [("x", 0), ("y", 1)] {
            let mut site = Site::default();
            let pattern = MutePattern {
                code: "fs_full".into(),
                name: Some(name.into()),
            };
            site.book.mute(pattern, Some(600));
            assert_eq!(site.pass(590, [FULL, FULL]).len(), alerts);
            assert_eq!(site.pass(60, [FULL, FULL]).len(), 1 - alerts);
        }
    }
}
