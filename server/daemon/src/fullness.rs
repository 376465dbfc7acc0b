//! Adds what only the daemon knows about fullness to the status: the space that the snapshots hold,
//! the days that remain, and the quotas that are full.
//!
//! Invariants:
//! - Snapshots are counted only for a file system that is filling up, and only if it has changed.
//! - No count begins while a node is down, because it could cost that node its unwritten changes.

use crate::quotas::FullAccounts;
use node::Node;
use parking_lot::Mutex;
use reports::answer::Answer;
use reports::names::show_name;
use reports::quotas::{QuotaStatus, Subject};
use reports::size::{duration, human};
use reports::snapshots::SnapshotOrder;
use reports::status::{FsStatus, Problem, ProblemCode, Status};
use reports::volumes::{full_name, name_in};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

/// How long a report waits for a count.
const COUNT_WAIT: Duration = Duration::from_millis(300);
/// The shortest pause between two counts of one file system.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// A count reads many inodes, so the pause after it is this many times as long as it has taken.
const PAUSE_FACTOR: u32 = 300;
/// From this age on, the advice says how old its figure is.
const FRESH: Duration = Duration::from_secs(600);

/// The used bytes and the number of snapshots of a file system.
type Shape = (Option<u64>, u64);

#[derive(Clone, Copy)]
struct Count {
    /// `None` if the count has failed.
    held_bytes: Option<u64>,
    shape: Shape,
    ended: Instant,
    next: Instant,
}

#[derive(Default)]
struct Counting {
    is_running: bool,
    last: Option<Count>,
}

/// The space that the snapshots hold, by the name of their file system.
#[derive(Default)]
pub(crate) struct SnapshotSpace(Mutex<BTreeMap<String, watch::Sender<Counting>>>);

fn shape_of(fs: &FsStatus) -> Shape {
    (fs.used_bytes, fs.snapshots.count)
}

fn about_space<'a>(status: &'a mut Status, fs: &str) -> impl Iterator<Item = &'a mut Problem> {
    let all = status.problems.iter_mut().chain(&mut status.notes);
    all.filter(move |problem| {
        problem.is_any(&[ProblemCode::FsFull, ProblemCode::FsFilling])
            && problem.subject.fs.as_deref() == Some(fs)
    })
}

async fn count(node: &Arc<Node>, name: &str, shape: Shape) -> Count {
    let began = Instant::now();
    let (progress, _) = mpsc::channel(1);
    let order = SnapshotOrder::List { with_space: true };
    let held_bytes = match Box::pin(node.snapshots.order_snapshots(name, order, &progress)).await {
        Ok(Answer::Snapshots(list)) => list.held_bytes,
        Ok(_) => None,
        // The advice still names the command that shows this error.
        Err(failure) => {
            tracing::debug!("{failure}");
            None
        }
    };

    let ended = Instant::now();
    Count {
        held_bytes,
        shape,
        ended,
        next: ended + PAUSE_MIN.max((ended - began) * PAUSE_FACTOR),
    }
}

impl SnapshotSpace {
    /// Tells the advice for each file system that fills up how much its snapshots hold.
    pub(crate) async fn add_to(&self, node: &Arc<Node>, status: &mut Status) {
        let mut filling = status.filesystems.clone();
        filling.retain(|fs| fs.snapshots.count > 0);
        filling.retain(|fs| about_space(status, &fs.name).next().is_some());
        let may_count = status.nodes.iter().all(|node| node.up);
        let is_known = |name: &String| status.filesystems.iter().any(|fs| fs.name == *name);
        self.0.lock().retain(|name, _| is_known(name));

        let until = Instant::now() + COUNT_WAIT;
        let counts = Vec::from_iter(filling.iter().map(|fs| self.renew(node, fs, may_count)));
        for (fs, mut counting) in filling.iter().zip(counts) {
            let has_ended = counting.wait_for(|counting| !counting.is_running);
            let _ = timeout_at(until, has_ended).await.is_ok();
            let Some(last) = counting.borrow().last else {
                continue;
            };
            let Some(held) = last.held_bytes.map(human) else {
                continue;
            };

            let age = last.ended.elapsed();
            let more = if age < FRESH || last.shape == shape_of(fs) {
                format!("; all snapshots hold {held}")
            } else {
                format!(
                    "; all snapshots held {held}, {} ago",
                    duration(age.as_secs())
                )
            };
            for problem in about_space(status, &fs.name) {
                problem.action += &more;
            }
        }
    }

    /// Begins a count if one is due.
    fn renew(&self, node: &Arc<Node>, fs: &FsStatus, may_count: bool) -> watch::Receiver<Counting> {
        let counting = self.0.lock().entry(fs.name.clone()).or_default().clone();
        let shape = shape_of(fs);
        let is_outdated = |last: Count| {
            let has_changed = last.shape != shape || last.held_bytes.is_none();
            has_changed && Instant::now() >= last.next
        };
        let begins = counting.send_if_modified(|state| {
            let is_due = may_count && !state.is_running && state.last.is_none_or(is_outdated);
            state.is_running |= is_due;
            is_due
        });

        let receiver = counting.subscribe();
        if begins {
            let counter = node.clone();
            let name = fs.name.clone();
            node.spawn(async move {
                let last = Some(count(&counter, &name, shape).await);
                counting.send_replace(Counting {
                    is_running: false,
                    last,
                });
            });
        }
        receiver
    }
}

/// Says how long the free space lasts. `growth` returns a file system's bytes per day.
pub(crate) fn add_forecasts(status: &mut Status, growth: impl Fn(&str) -> Option<u64>) {
    for fs in &status.filesystems {
        let is_of_fs = |problem: &Problem, code| {
            problem.is(code) && problem.subject.fs.as_ref() == Some(&fs.name)
        };
        let mut problems = status.problems.iter();
        if problems.any(|problem| is_of_fs(problem, ProblemCode::FsFull)) {
            continue;
        }

        for note in &mut status.notes {
            if is_of_fs(note, ProblemCode::FsFilling) {
                let free_bytes = fs.size_bytes.saturating_sub(fs.used_bytes.unwrap_or(0));
                note.what += &forecast(free_bytes, growth(&fs.name));
            }
        }
    }
}

fn forecast(free_bytes: u64, growth_bytes_per_day: Option<u64>) -> String {
    let Some(growth) = growth_bytes_per_day else {
        return String::new();
    };
    let time = match free_bytes.checked_div(growth) {
        None => return "; it has not grown recently".into(),
        Some(0) => "less than a day".into(),
        Some(1) => "about one day".into(),
        Some(days @ ..=365) => format!("about {days} days"),
        Some(_) => "more than a year".into(),
    };
    let pace = human(growth);
    format!("; at its recent pace of {pace} a day, that lasts {time}")
}

/// Notes the full quotas of each file system. Anybody can read the note, so it names no owner.
pub(crate) fn add_quota_notes(status: &mut Status, quotas: &FullAccounts) {
    for (fs, accounts) in quotas {
        let what = match accounts.len() {
            0 => continue,
            1 => format!("a quota in file system {fs} is full"),
            _ => format!("several quotas in file system {fs} are full"),
        };
        let action = format!(
            "'pulsar quota list {fs}' shows whose writes fail; remove files, or raise the limit \
             with 'pulsar quota set'"
        );
        let mut note = Problem::new(ProblemCode::QuotaFull, what, action).of_fs(fs);
        note.members = Vec::from_iter(accounts.iter().map(|one| full_quota(&note, fs, one)));
        status.raise(note);
    }
}

/// The member of a note for one account. Only its subject has the owner, unless that is a volume.
fn full_quota(note: &Problem, fs: &str, account: &QuotaStatus) -> Problem {
    if let Some(volume) = account.path.as_deref().and_then(name_in) {
        let what = format!("volume {} is full", full_name(fs, volume));
        let mut member = note.member(what).of_item(volume);
        member.action = "remove files, or raise the size with 'pulsar volume resize'".into();
        return member;
    }

    let owner = match (account.subject, &account.path) {
        (Subject::User(id), _) => format!("user:{}", id.unwrap_or_default()),
        (Subject::Group(id), _) => format!("group:{}", id.unwrap_or_default()),
        (Subject::Root, _) => "/".into(),
        (Subject::Directory(_), Some(path)) => show_name(path.as_bytes()),
        (Subject::Directory(inode), None) => format!("inode:{inode}"),
    };
    note.member(format!("a quota in file system {fs} is full"))
        .of_item(owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forecast_counts_whole_days() {
        for (growth, end) in [
            (0, "not grown recently"),
            (1, "more than a year"),
            (80, "80 B a day, that lasts about 12 days"),
            (1001, "less than a day"),
        ] {
            let text = forecast(1000, Some(growth));
            assert!(text.ends_with(end), "{text}");
        }
        assert_eq!(forecast(1000, None), "");
    }
}
