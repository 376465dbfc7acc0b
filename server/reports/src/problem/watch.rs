//! Finds the problems that have begun or ended, by comparing a node's successive reports. Pure.
//!
//! It knows no single code, so each new problem gets its events without further work.
//!
//! Invariants:
//! - The beginnings and the ends of one problem alternate.
//! - A problem begins only with a report that has it, and only after it has lasted a while. So the
//!   short troubles around a reboot cause nothing.
//! - A problem that keeps returning for shorter *spells* is *recurring*. It begins once, and lasts
//!   until the spells have stopped.
//! - A problem ends only after reports that could have shown it have lacked it for a while. A node
//!   that cannot tell, for example without a quorum, leaves the problem as it is.
//!
//! Excludes: the events and the alerts that follow, and the file that keeps the list (the daemon).

use super::{Problem, ProblemCode, ProblemId, ProblemTopic, Severity, WithoutQuorum};
use crate::status::Status;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a problem must last if programs cannot work because of it.
const BAD_BEGINS_AFTER: Duration = Duration::from_secs(10);
/// How long any other problem must last.
const WARNING_BEGINS_AFTER: Duration = Duration::from_secs(30);
/// A problem begins with this spell of a series, however short that is.
const RECURRING_SPELLS: u32 = 5;
/// A series of spells ends with a pause of this length.
const SERIES_ENDS_AFTER: Duration = Duration::from_secs(3600);
/// The end of the description of a recurring problem.
pub(crate) const RECURRING: &str = "; this keeps coming back for short times";
/// How long a problem must be gone.
const ENDS_AFTER: Duration = Duration::from_secs(30);
/// The most time that counts between two reports. A daemon that was frozen has observed nothing.
const STEP_MAX: Duration = Duration::from_secs(10);

/// A problem whose beginning has been announced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastingProblem {
    /// Its newest description.
    pub problem: Problem,
    /// When the node first saw it, in seconds since 1970.
    pub began_s: u64,
    /// Whether it has begun as a series of short spells.
    #[serde(default)]
    pub is_recurring: bool,
}

/// The beginning or the end of a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProblemChange {
    /// The problem as the node last saw it.
    pub lasting: LastingProblem,
    /// When the node first missed it, in seconds since 1970. `None` if it has just begun.
    pub ended_s: Option<u64>,
}

/// What a report says about a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sighting {
    Present,
    Absent,
    Unknown,
}

#[derive(Clone, Debug)]
struct Tracked {
    lasting: LastingProblem,
    has_begun: bool,
    last: Sighting,
    /// For how long the reports have shown it, or have lacked it.
    evidence: Duration,
    /// Since when they have lacked it. `None` during a spell.
    missed_s: Option<u64>,
    /// The number of spells in its current series.
    spells: u32,
    /// When the first of these began.
    series_began_s: u64,
}

/// The problems about which a report can say nothing.
#[derive(Clone, Debug, Default)]
struct BlindSpots {
    own_node: String,
    has_quorum: bool,
    /// The nodes that are down, or have not answered.
    nodes: BTreeSet<String>,
    /// The file systems whose space is unknown.
    filesystems: BTreeSet<String>,
    /// Those whose quotas and volumes are unknown.
    unread_quotas: Vec<String>,
    has_services: bool,
    /// Whether the report says what the death of a node would cost. It does not during an absence.
    has_outlook: bool,
}

impl BlindSpots {
    fn of(status: &Status) -> BlindSpots {
        let nodes = status.nodes.iter();
        let unheard = nodes.filter(|node| !node.up || node.build.version.is_none());
        let filesystems = status.filesystems.iter();
        let unmeasured = filesystems.filter(|fs| fs.formatted && fs.used_bytes.is_none());
        let hides_services =
            |one: &Problem| one.is(ProblemCode::ServiceDown) && one.subject.service.is_none();
        let is_whole = status
            .healing
            .as_ref()
            .is_some_and(|healing| healing.absent.is_empty());
        BlindSpots {
            own_node: status.node.clone(),
            has_quorum: status.current,
            nodes: unheard.map(|node| node.name.clone()).collect(),
            filesystems: unmeasured.map(|fs| fs.name.clone()).collect(),
            unread_quotas: status.unread_quotas.clone(),
            has_services: !status.problems.iter().any(hides_services),
            has_outlook: status.can_heal_node.is_some() && is_whole,
        }
    }

    /// Whether a report that has this problem is right, and does not merely remember it.
    fn proves_presence(&self, id: &ProblemId) -> bool {
        if self.has_quorum {
            return true;
        }

        let is_own_finding = ProblemCode::named(&id.code).is_some_and(|code| {
            let rule = code.info().without_quorum;
            code == ProblemCode::CutOff
                || matches!(rule, WithoutQuorum::Local | WithoutQuorum::Cause)
        });
        let nodes = &id.subject.nodes;
        is_own_finding && (nodes.is_empty() || nodes.contains(&self.own_node))
    }

    /// Whether a report that lacks this problem would have shown it.
    fn proves_absence(&self, id: &ProblemId) -> bool {
        let subject = &id.subject;
        let code = ProblemCode::named(&id.code);
        if !self.has_quorum {
            // One reason for the lack of a quorum may only have replaced another.
            let is_local = code.is_some_and(|it| it.info().without_quorum == WithoutQuorum::Local);
            return is_local && subject.nodes == [self.own_node.as_str()];
        }

        let lacks_node = matches!(&subject.nodes[..], [node] if self.nodes.contains(node));
        let mut filesystems = subject.fs.iter();
        let lacks_fs = filesystems.any(|fs| self.filesystems.contains(fs));
        let lacks_service = subject.service.is_some() && !self.has_services;
        let is_of_volumes = code.is_some_and(|code| code.info().topic == ProblemTopic::Volumes);
        let is_of_quotas = matches!(code, Some(ProblemCode::QuotaFull | ProblemCode::QuotaLost));
        let needs_quotas = is_of_quotas || is_of_volumes && subject.nodes.is_empty();
        let may_have_it = |unread: &String| subject.fs.as_ref().is_none_or(|fs| fs == unread);
        let lacks_quotas = needs_quotas && self.unread_quotas.iter().any(may_have_it);
        let lacks_outlook = code == Some(ProblemCode::HealLacksSpace) && !self.has_outlook;
        !lacks_node && !lacks_fs && !lacks_service && !lacks_quotas && !lacks_outlook
    }
}

/// What one node knows of the problems.
#[derive(Clone, Debug, Default)]
pub struct ProblemWatch {
    tracked: BTreeMap<ProblemId, Tracked>,
    blind_spots: BlindSpots,
    last_uptime: Duration,
    /// Since when the node has had a quorum.
    quorum_since: Option<Duration>,
    /// The incarnation of each node in the last report.
    incarnations: BTreeMap<String, u64>,
}

impl Tracked {
    fn new(lasting: LastingProblem, has_begun: bool) -> Tracked {
        Tracked {
            series_began_s: lasting.began_s,
            lasting,
            has_begun,
            last: Sighting::Unknown,
            evidence: Duration::ZERO,
            missed_s: None,
            spells: 1,
        }
    }

    /// Takes the newest description.
    fn describe(&mut self, problem: &Problem) {
        self.lasting.problem = problem.clone();
        if self.lasting.is_recurring {
            self.mark_as_recurring();
        }
    }

    fn mark_as_recurring(&mut self) {
        self.lasting.is_recurring = true;
        let problem = &mut self.lasting.problem;
        problem.is_recurring = true;
        problem.what += RECURRING;
        if let Some(what) = &mut problem.public_what {
            what.push_str(RECURRING);
        }
    }

    fn begins_after(&self) -> Duration {
        let problem = &self.lasting.problem;
        if problem
            .code()
            .is_some_and(|code| code.info().begins_at_once)
        {
            Duration::ZERO
        } else if problem.level >= Severity::Bad {
            BAD_BEGINS_AFTER
        } else {
            WARNING_BEGINS_AFTER
        }
    }

    /// Whether it has begun, or the reports have not lacked it for long.
    fn may_last(&self) -> bool {
        self.has_begun || self.missed_s.is_none() || self.evidence < ENDS_AFTER
    }

    /// Takes one report's word.
    fn advance(&mut self, sighting: Sighting, step: Duration, now_s: u64) {
        let is_repeated = std::mem::replace(&mut self.last, sighting) == sighting;
        match (sighting, self.missed_s) {
            (Sighting::Unknown, _) => {}
            (Sighting::Absent, None) => {
                self.missed_s = Some(now_s);
                self.evidence = Duration::ZERO;
            }
            (Sighting::Present, Some(_)) => self.begin_spell(now_s),
            _ if is_repeated => self.evidence += step,
            _ => {}
        }
    }

    fn begin_spell(&mut self, now_s: u64) {
        self.missed_s = None;
        self.evidence = Duration::ZERO;
        if self.has_begun {
            return;
        }

        if self.spells == 0 {
            self.series_began_s = now_s;
        }
        self.spells += 1;
        self.lasting.began_s = now_s;
    }

    /// Lets the problem begin if the last report has settled that.
    fn try_to_begin(&mut self) -> bool {
        if self.has_begun || self.last != Sighting::Present {
            return false;
        }

        if self.spells >= RECURRING_SPELLS {
            self.lasting.began_s = self.series_began_s;
            self.mark_as_recurring();
        }
        self.has_begun = self.lasting.is_recurring || self.evidence >= self.begins_after();
        self.has_begun
    }

    /// Whether the problem has ended, or its series of spells if it has never begun.
    fn is_over(&self) -> bool {
        let needed = if self.has_begun && !self.lasting.is_recurring {
            ENDS_AFTER
        } else {
            SERIES_ENDS_AFTER
        };
        self.last == Sighting::Absent && self.evidence >= needed
    }

    fn change(&self) -> ProblemChange {
        ProblemChange {
            lasting: self.lasting.clone(),
            ended_s: self.missed_s,
        }
    }
}

impl ProblemWatch {
    /// The problems of a report that get events. The worst part speaks for a problem with several,
    /// and the members of a set speak for themselves.
    pub fn announced_in(status: &Status) -> BTreeMap<ProblemId, &Problem> {
        let notes = status.notes.iter().filter(|note| {
            let code = note.code();
            code.is_some_and(|code| code.info().is_announced_note)
        });

        let mut found = BTreeMap::<ProblemId, &Problem>::new();
        let all = status.problems.iter().chain(notes);
        for problem in all.flat_map(Problem::announced) {
            let worst = found.entry(problem.id()).or_insert(problem);
            if problem.level > worst.level {
                *worst = problem;
            }
        }
        found
    }

    /// Continues with the problems that the previous daemon has announced.
    pub fn resume(lasting: Vec<LastingProblem>) -> ProblemWatch {
        let track = |one: LastingProblem| (one.problem.id(), Tracked::new(one, true));
        ProblemWatch {
            tracked: lasting.into_iter().map(track).collect(),
            ..ProblemWatch::default()
        }
    }

    /// Takes the next report. `uptime` measures the delays, and `now_s` only dates the changes.
    pub fn observe(&mut self, status: &Status, uptime: Duration, now_s: u64) -> Vec<ProblemChange> {
        let step = uptime.saturating_sub(self.last_uptime).min(STEP_MAX);
        self.last_uptime = uptime;
        let since = self.quorum_since.unwrap_or(uptime);
        self.quorum_since = status.current.then_some(since);
        self.blind_spots = BlindSpots::of(status);
        self.excuse_restarts(status);

        let mut present = ProblemWatch::announced_in(status);
        present.retain(|id, _| self.blind_spots.proves_presence(id));
        for (id, problem) in &present {
            let lasting = LastingProblem {
                problem: (*problem).clone(),
                began_s: now_s,
                is_recurring: false,
            };
            let known = self.tracked.entry(id.clone());
            let tracked = known.or_insert_with(|| Tracked::new(lasting, false));
            tracked.describe(problem);
        }

        let mut changes = Vec::new();
        for (id, mut tracked) in std::mem::take(&mut self.tracked) {
            // A peer that answers late now and then must not keep its problem from beginning. But
            // a problem that has not begun starts anew after a time without a quorum.
            let starts_anew = !tracked.has_begun && !status.current;
            let sighting = if present.contains_key(&id) {
                Sighting::Present
            } else if starts_anew || self.blind_spots.proves_absence(&id) {
                Sighting::Absent
            } else {
                Sighting::Unknown
            };

            tracked.advance(sighting, step, now_s);
            if tracked.try_to_begin() {
                changes.push(tracked.change());
            }
            if !tracked.is_over() {
                self.tracked.insert(id, tracked);
            } else if tracked.has_begun {
                changes.push(tracked.change());
            }
        }

        changes.sort_by_key(|change| change.ended_s.unwrap_or(change.lasting.began_s));
        changes
    }

    /// The restart of one node explains the short problems of the others, such as a resync or the
    /// move of a service. So those of a rolling upgrade form no series, however many nodes it has.
    /// A node that keeps restarting still has its own problems.
    fn excuse_restarts(&mut self, status: &Status) {
        for node in &status.nodes {
            let known = self.incarnations.get(&node.name);
            if known.is_none_or(|known| *known == node.incarnation) {
                continue;
            }
            for (id, tracked) in &mut self.tracked {
                if !id.subject.nodes.contains(&node.name) {
                    tracked.spells = 0;
                }
            }
        }

        let nodes = status.nodes.iter();
        self.incarnations = nodes
            .map(|node| (node.name.clone(), node.incarnation))
            .collect();
    }

    /// The problems that have begun and not ended, for [`ProblemWatch::resume`]. They have no
    /// password.
    pub fn to_save(&self) -> Vec<LastingProblem> {
        let begun = self.tracked.values().filter(|tracked| tracked.has_begun);
        let mut all = Vec::from_iter(begun.map(|tracked| tracked.lasting.clone()));
        for lasting in &mut all {
            lasting.problem.hide_names();
        }
        all
    }

    /// The problems that have begun, and that the last report has confirmed.
    pub fn confirmed(&self) -> impl Iterator<Item = &LastingProblem> {
        let all = self.tracked.values();
        let confirmed = all.filter(|one| one.has_begun && one.last == Sighting::Present);
        confirmed.map(|tracked| &tracked.lasting)
    }

    /// The problems of the last report that have not lasted long enough yet.
    pub fn about_to_begin(&self) -> impl Iterator<Item = &ProblemId> {
        let all = self.tracked.iter();
        let young = all.filter(|(_, one)| !one.has_begun && one.last == Sighting::Present);
        young.map(|(id, _)| id)
    }

    /// All problems that may still last, even those that have not begun yet.
    pub fn suspected(&self) -> impl Iterator<Item = &ProblemId> {
        let all = self.tracked.iter();
        all.filter(|(_, one)| one.may_last()).map(|(id, _)| id)
    }

    /// The latest level of a problem that the reports show, or have only just stopped showing.
    /// There is none between the spells of a recurring problem, or if the reports cannot tell, for
    /// example because its node is down.
    pub fn level_in_sight(&self, id: &ProblemId) -> Option<Severity> {
        let tracked = self.tracked.get(id)?;
        let is_in_sight = match tracked.last {
            Sighting::Present => true,
            Sighting::Absent => tracked.evidence < ENDS_AFTER,
            Sighting::Unknown => false,
        };
        is_in_sight.then_some(tracked.lasting.problem.level)
    }

    /// Whether this node can vouch that a problem is over, which it may know only from another
    /// node.
    pub fn rules_out(&self, id: &ProblemId) -> bool {
        let has_watched = |since| self.last_uptime.saturating_sub(since) >= ENDS_AFTER;
        self.quorum_since.is_some_and(has_watched)
            && self.blind_spots.proves_absence(id)
            && !self.tracked.get(id).is_some_and(Tracked::may_last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::{EventLog, Kind};
    use crate::status::assess;
    use crate::testing::{facts, three, view};
    use cluster::prng::Prng;
    use std::sync::Arc;

    /// A node that gets a report every two seconds.
    #[derive(Default)]
    struct Observer {
        watch: ProblemWatch,
        now_s: u64,
    }

    impl Observer {
        fn see(&mut self, status: &Status, seconds: u64) -> Vec<ProblemChange> {
            let mut changes = Vec::new();
            for _ in 0..seconds / 2 {
                self.now_s += 2;
                let uptime = Duration::from_secs(self.now_s);
                changes.extend(self.watch.observe(status, uptime, self.now_s));
            }
            changes
        }

        /// `+code` for each beginning, and `-code` for each end.
        fn hear(&mut self, status: &Status, seconds: u64) -> Vec<String> {
            let word = |change: ProblemChange| {
                let sign = if change.ended_s.is_some() { '-' } else { '+' };
                format!("{sign}{}", change.lasting.problem.code_name())
            };
            self.see(status, seconds).into_iter().map(word).collect()
        }
    }

    /// The report of n1, with these problems of other nodes or of itself.
    fn report(problems: &[(ProblemCode, &str)]) -> Status {
        let mut status = assess(&view(three()), &facts());
        for node in &mut status.nodes {
            node.build.version = Some("1".into());
        }
        for (code, node) in problems {
            status.raise(Problem::new(*code, "what", "action").of_node(node));
            status.current &= *code != ProblemCode::CutOff;
        }
        status
    }

    #[test]
    fn each_code_gets_both_events() {
        for code in ProblemCode::ALL {
            let log = EventLog::new(Arc::new(|| 0));
            let mut observer = Observer::default();
            let mut changes = observer.see(&report(&[(*code, "n1")]), 60);
            changes.extend(observer.see(&report(&[]), 60));
            for change in &changes {
                log.add_of_problem(change);
            }

            let events = log.since(0);
            let info = code.info();
            if info.severity == Severity::Ok && !info.is_announced_note {
                assert_eq!(events, [], "{code:?}");
                continue;
            }
            let kinds = Vec::from_iter(events.iter().map(|event| (event.kind, event.bad)));
            let both = [(Kind::ProblemBegan, true), (Kind::ProblemEnded, false)];
            assert_eq!(kinds, both, "{code:?}");
            for event in events {
                assert!(event.problem.unwrap().problem.is(*code));
            }
        }
    }

    #[test]
    fn a_reboot_is_one_problem() {
        let mut observer = Observer::default();
        let down = (ProblemCode::NodeDown, "n2");
        let mut heard = observer.hear(&report(&[down, (ProblemCode::Stalled, "n3")]), 6);
        heard.extend(observer.hear(&report(&[down]), 90));
        heard.extend(observer.hear(&report(&[(ProblemCode::Resync, "n2")]), 20));
        heard.extend(observer.hear(&report(&[]), 600));
        assert_eq!(heard, ["+node_down", "-node_down"]);
    }

    #[test]
    fn short_spells_are_one_problem() {
        let down = report(&[(ProblemCode::NodeDown, "n2")]);
        for (spell_s, pause_s) in [(2, 2), (2, 58), (20, 10), (20, 40), (8, 3000)] {
            let mut observer = Observer::default();
            let mut changes = Vec::new();
            for spell in 1..=20 {
                changes.extend(observer.see(&down, spell_s));
                assert_eq!(changes.len(), usize::from(spell >= RECURRING_SPELLS));
                changes.extend(observer.see(&report(&[]), pause_s));
            }
            assert_eq!(changes[0].lasting.began_s, 2);
            assert_eq!(changes[0].lasting.problem.what, format!("what{RECURRING}"));

            observer.watch = ProblemWatch::resume(observer.watch.to_save());
            assert!(observer.hear(&report(&[]), 600).is_empty());
            assert_eq!(observer.hear(&report(&[]), 3600), ["-node_down"]);
        }
    }

    #[test]
    fn rare_spells_leave_no_trace() {
        let mut observer = Observer::default();
        let down = report(&[(ProblemCode::NodeDown, "n2")]);
        for _ in 0..2 * RECURRING_SPELLS {
            assert!(observer.hear(&down, 20).is_empty());
            observer.see(&report(&[]), 40);
            assert!(observer.watch.rules_out(&down.problems[0].id()));
            assert_eq!(observer.watch.suspected().count(), 0);
            observer.see(&report(&[]), 3600);
        }
    }

    /// Restarts some nodes in turn. Each restart moves a service twice, and causes a resync.
    fn restart_in_turn(turns: &[usize]) -> Vec<String> {
        let mut well = report(&[]);
        for number in 4..=10 {
            let mut node = well.nodes[0].clone();
            node.name = format!("n{number}");
            well.nodes.push(node);
        }

        let mut observer = Observer::default();
        let mut heard = Vec::new();
        for index in turns {
            let moving = Problem::new(ProblemCode::ServiceDown, "", "").of_service("web");
            let down = Problem::new(ProblemCode::NodeDown, "", "");
            let down = down.of_node(&well.nodes[*index].name);
            let resync = Problem::new(ProblemCode::Resync, "", "");
            for problem in [moving.clone(), down, resync, moving] {
                let mut status = well.clone();
                if problem.is(ProblemCode::NodeDown) {
                    well.nodes[*index].incarnation += 1;
                }
                status.raise(problem);
                heard.extend(observer.hear(&status, 6));
                heard.extend(observer.hear(&well, 10));
            }
        }
        heard
    }

    #[test]
    fn only_a_restless_node_is_reported() {
        assert!(restart_in_turn(&Vec::from_iter(1..10)).is_empty());
        assert_eq!(restart_in_turn(&[1; 20]), ["+node_down"]);
    }

    #[test]
    fn an_unread_quota_stays_full() {
        let mut full = report(&[]);
        full.raise(Problem::new(ProblemCode::QuotaFull, "", "").of_fs("other"));
        let mut observer = Observer::default();
        assert_eq!(observer.hear(&full, 60), ["+quota_full"]);

        let mut unread = report(&[]);
        unread.unread_quotas.push("other".into());
        assert!(observer.hear(&unread, 600).is_empty());
        assert_eq!(observer.hear(&report(&[]), 60), ["-quota_full"]);
    }

    #[test]
    fn a_lone_node_reports_only_itself() {
        let mut observer = Observer::default();
        let faulted = (ProblemCode::DiskFaulted, "n3");
        assert_eq!(observer.hear(&report(&[faulted]), 60), ["+disk_faulted"]);

        let alone = report(&[(ProblemCode::CutOff, "n1"), (ProblemCode::NodeDown, "n2")]);
        assert_eq!(observer.hear(&alone, 600), ["+cut_off"]);
        assert_eq!(observer.watch.confirmed().count(), 1);
        assert_eq!(observer.hear(&report(&[faulted]), 600), ["-cut_off"]);
    }

    #[test]
    fn a_silent_node_keeps_its_problems() {
        let mut observer = Observer::default();
        observer.see(&report(&[(ProblemCode::SystemDiskLow, "n2")]), 60);
        let mut silent = report(&[]);
        silent.nodes[1].build.version = None;
        assert!(observer.hear(&silent, 600).is_empty());
        assert_eq!(observer.hear(&report(&[]), 60), ["-system_disk_low"]);
    }

    #[test]
    fn random_reports_give_true_changes() {
        let possible = [
            (ProblemCode::CutOff, "n1"),
            (ProblemCode::CannotSave, "n1"),
            (ProblemCode::CannotSave, "n2"),
            (ProblemCode::NodeDown, "n2"),
            (ProblemCode::NodeDown, "n3"),
            (ProblemCode::Stalled, "n3"),
        ];
        let mut count = 0;
        for seed in 0..60 {
            let mut random = Prng::new(seed);
            let mut observer = Observer::default();
            let mut open = BTreeSet::new();
            // Since when each problem has been in all reports, or in none.
            let mut since_s = BTreeMap::<ProblemId, (bool, u64)>::new();
            for _ in 0..60 {
                if random.one_in(6) {
                    observer.watch = ProblemWatch::resume(observer.watch.to_save());
                }
                let chosen = Vec::from_iter(possible.into_iter().filter(|_| random.one_in(3)));
                let status = report(&chosen);
                let present = BTreeSet::from_iter(status.problems.iter().map(Problem::id));
                for (code, node) in possible {
                    let id = Problem::new(code, "", "").of_node(node).id();
                    let now = (present.contains(&id), observer.now_s);
                    let known = since_s.entry(id).or_insert(now);
                    if known.0 != now.0 && (status.current || now.0) {
                        *known = now;
                    }
                }

                let seconds = 2 + random.below(60);
                for change in observer.see(&status, seconds) {
                    count += 1;
                    let id = change.lasting.problem.id();
                    let is_own = id.subject.nodes == ["n1"];
                    assert!(status.current || is_own, "seed {seed}: {change:?}");
                    if change.ended_s.is_some() {
                        assert!(!present.contains(&id) && open.remove(&id), "seed {seed}");
                    } else {
                        let has_lasted = observer.now_s - since_s[&id].1 >= 10;
                        assert!(has_lasted || change.lasting.is_recurring, "seed {seed}");
                        assert!(present.contains(&id) && open.insert(id), "seed {seed}");
                    }
                }
                if status.current && seconds >= 34 {
                    let mut expected = present;
                    for lasting in observer.watch.to_save() {
                        expected.extend(lasting.is_recurring.then(|| lasting.problem.id()));
                    }
                    assert_eq!(open, expected, "seed {seed}");
                }
            }
        }
        assert!(count > 1000, "{count}");
    }
}
