//! Decides how much of a problem's or an event's sentences all users may read.
//!
//! It judges by the code or the kind, because a sentence may come from another node or from a file.

use crate::events::{Event, Kind};
use crate::problem::{Problem, ProblemCode, RECURRING};

/// Stands in for the private part of a sentence.
pub(super) const ASK_AS_ROOT: &str = "'pulsar status' as root says more";
const ASK_FOR_EVENTS: &str = "run 'pulsar events' as root on this node";

/// The codes whose sentences name only parts of the cluster, such as nodes, devices, mount points,
/// second sites, services and volumes.
const PUBLIC: &[ProblemCode] = &[
    ProblemCode::NodeDown,
    ProblemCode::NodeNeverUp,
    ProblemCode::NodeOutdated,
    ProblemCode::NoTieBreaker,
    ProblemCode::FewVoters,
    ProblemCode::CutOff,
    ProblemCode::ColdStart,
    ProblemCode::Stalled,
    ProblemCode::ClockWrong,
    ProblemCode::AlertFailing,
    ProblemCode::HookFailing,
    ProblemCode::DaemonCrashing,
    ProblemCode::DaemonDown,
    ProblemCode::DaemonSilent,
    ProblemCode::DaemonStarting,
    ProblemCode::NotAllowed,
    ProblemCode::PathBroken,
    ProblemCode::PathLossy,
    ProblemCode::PathMtu,
    ProblemCode::TcpBlocked,
    ProblemCode::AddressGone,
    ProblemCode::DiskMissing,
    ProblemCode::DiskNotOpened,
    ProblemCode::DiskSilent,
    ProblemCode::DiskFaulted,
    ProblemCode::DiskUnconfirmed,
    ProblemCode::SsdFailed,
    ProblemCode::DiskInMemory,
    ProblemCode::DiskEnlarged,
    ProblemCode::DiskShrunk,
    ProblemCode::DiskWorn,
    ProblemCode::ScrubOverdue,
    ProblemCode::ScrubPaused,
    ProblemCode::Resync,
    ProblemCode::OneCopy,
    ProblemCode::CopiesLacking,
    ProblemCode::Healing,
    ProblemCode::HealIncomplete,
    ProblemCode::HealLacksSpace,
    ProblemCode::HealStopped,
    ProblemCode::MoveWaits,
    ProblemCode::CopiesChecking,
    ProblemCode::CopiesNotSpread,
    ProblemCode::LabelMissing,
    ProblemCode::CopiesMisplaced,
    ProblemCode::CopiesMoving,
    ProblemCode::StructuresSpilled,
    ProblemCode::StructuresFull,
    ProblemCode::FsFilling,
    ProblemCode::FsScattered,
    ProblemCode::QuotaFull,
    ProblemCode::FsFull,
    ProblemCode::NoSpace,
    ProblemCode::CannotSave,
    ProblemCode::SystemDiskLow,
    ProblemCode::SystemDiskSlow,
    ProblemCode::DateInFuture,
    ProblemCode::NotFormatted,
    ProblemCode::NoCurrentCopy,
    ProblemCode::BlocksLost,
    ProblemCode::LossAcknowledged,
    ProblemCode::DataLost,
    ProblemCode::ProgramsBlocked,
    ProblemCode::CopiesDiverged,
    ProblemCode::StateLost,
    ProblemCode::ClusterSplit,
    ProblemCode::ConfigDiffers,
    ProblemCode::ReplicaLags,
    ProblemCode::ReplicaSilent,
    ProblemCode::OverwrittenWork,
    ProblemCode::EventsNotRaised,
    ProblemCode::EventsLate,
    ProblemCode::EventsMissed,
    ProblemCode::MountDead,
    ProblemCode::MountedTwice,
    ProblemCode::RequestTimeout,
    ProblemCode::ServiceMaintenance,
    ProblemCode::AddressNotFree,
    ProblemCode::KvFull,
    ProblemCode::KvTooLarge,
    ProblemCode::NotListening,
    ProblemCode::TroupeFull,
    ProblemCode::VolumeOverSize,
    ProblemCode::VolumeWithoutQuota,
    ProblemCode::VolumesTooLarge,
    ProblemCode::AlertsUndelivered,
    ProblemCode::QuotaLost,
    ProblemCode::RestoreInterrupted,
];

/// Those whose sentences are public up to a colon or a path. The rest can quote any program.
const QUOTING: &[ProblemCode] = &[
    ProblemCode::DatabaseInUse,
    ProblemCode::ServiceDown,
    ProblemCode::ServiceFailing,
    ProblemCode::NoStandbyNode,
    ProblemCode::UnitNotManaged,
    ProblemCode::UnitNotGuarded,
    ProblemCode::ServiceOutsideWriter,
    ProblemCode::ServiceUnfenced,
    ProblemCode::HookLate,
    ProblemCode::ShareNotServed,
    ProblemCode::CheckpointFailing,
    ProblemCode::KvDown,
    ProblemCode::TroupeDegraded,
    ProblemCode::TroupeDiverging,
    ProblemCode::DriverDown,
    ProblemCode::VolumeBroken,
];

/// Ends a text before its first path, or before the `mark` that opens a quotation.
fn cut(text: &str, mark: Option<&str>, advice: &str) -> String {
    let word_start = |slash: usize| text[..slash].rfind(' ').unwrap_or(0);
    let path = text.find('/').map(word_start);
    let quotation = mark.and_then(|mark| text.find(mark));
    match path.into_iter().chain(quotation).min() {
        Some(0) => advice.into(),
        Some(end) => format!(
            "{}; {advice}",
            text[..end].trim_end_matches([':', ',', ';'])
        ),
        None => text.into(),
    }
}

/// The public part of a text that may quote an error.
pub(super) fn before_quote(text: &str) -> String {
    cut(text, Some(": "), ASK_AS_ROOT)
}

/// The description of a problem that has no public one.
fn outline(problem: &Problem) -> String {
    let subject = &problem.subject;
    let mut places = Vec::from_iter(subject.disk.map(|disk| format!("disk {disk}")));
    places.extend(subject.fs.iter().map(|fs| format!("file system {fs}")));
    places.extend(subject.service.iter().map(|name| format!("service {name}")));
    places.extend(subject.nodes.iter().map(|node| format!("node {node}")));
    if places.is_empty() {
        places.push("the cluster".into());
    }
    format!(
        "{} concerns {}; {ASK_AS_ROOT}",
        problem.code_name(),
        places.join(", ")
    )
}

/// A problem as all users may see it. Its subject may lack the `item`, so it is no identity.
pub fn problem(whole: &Problem) -> Problem {
    let mut problem = whole.clone();
    problem.hide_names();
    problem.members.clear();

    let has_paths = problem.subject.item.is_some();
    if problem.is_any(&[ProblemCode::QuotaFull, ProblemCode::VolumeBroken]) {
        problem.subject.item = None;
    }
    if problem.is_any(PUBLIC) || problem.is(ProblemCode::SnapshotsPaused) && !has_paths {
        return problem;
    }

    let what = problem.what.clone();
    let before = |mark| cut(&what, mark, ASK_AS_ROOT);
    let place = |name: Option<&String>| name.cloned().unwrap_or_default();
    let public_what = match problem.code() {
        Some(code) if QUOTING.contains(&code) => before(Some(": ")),
        Some(ProblemCode::RepairPending) => before(Some(" (")),
        Some(ProblemCode::NfsDelegations) => {
            let node = place(problem.subject.nodes.first());
            format!("node {node} exports files over NFS while leases are on")
        }
        Some(ProblemCode::SnapshotsPaused) => {
            problem.subject.item = None;
            let fs = place(problem.subject.fs.as_ref());
            format!("file system {fs} gets no scheduled snapshots of some directories")
        }
        _ => {
            problem.subject.item = None;
            problem.action = format!("run 'pulsar explain {}'", problem.code_name());
            outline(&problem)
        }
    };
    problem.what = public_what;
    if problem.is_recurring && problem.what != what {
        problem.what += RECURRING;
    }

    // The remedy for NFS has only a path of the system.
    if problem.action.contains('/') && !problem.is(ProblemCode::NfsDelegations) {
        problem.action = "'pulsar status' as root says what to do".into();
    }
    problem
}

/// An event as all users may see it.
pub fn event(mut event: Event) -> Event {
    if let Some(about) = &mut event.problem {
        let public = problem(&about.problem);
        if public.what != about.problem.what {
            let opening = if event.bad { "" } else { "resolved: " };
            event.text = format!("{opening}{} [{}]", public.what, public.code_name());
        }
        about.problem = public;
        return event;
    }

    let before = |mark| cut(&event.text, mark, ASK_FOR_EVENTS);
    let text = match event.kind {
        Kind::Epoch
        | Kind::Recovered
        | Kind::NodeJoined
        | Kind::NodeUp
        | Kind::NodeDown
        | Kind::CutOff
        | Kind::LetIn
        | Kind::DiskAdded
        | Kind::DiskRemoved
        | Kind::DiskFault
        | Kind::CopyStale
        | Kind::CopySyncing
        | Kind::CopyInSync
        | Kind::FsMade
        | Kind::Healing => return event,
        Kind::Lost => String::from(
            "files have lost data or locks; for their names, run 'pulsar losses' or 'pulsar \
             events' as root on this node",
        ),
        Kind::Task if event.bad => {
            format!(
                "a scrub, garbage collection or a replication found a problem; {ASK_FOR_EVENTS}"
            )
        }
        Kind::Task | Kind::Repair | Kind::Space | Kind::Mount | Kind::Stall | Kind::Daemon => {
            before(None)
        }
        Kind::ServiceStarted
        | Kind::ServiceStopped
        | Kind::MemberReplaced
        | Kind::CheckpointFailed
        | Kind::Volume => before(Some(": ")),
        _ => format!("something has happened; {ASK_FOR_EVENTS}"),
    };
    event.text = text;
    event
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_unmarked_code_shows_only_its_subject() {
        let sent = json!({
            "code": "new", "level": "bad", "what": "secret", "action": "secret",
            "subject": { "fs": "dev", "item": "secret" },
        });
        let public = problem(&serde_json::from_value(sent).unwrap());
        assert!(public.what.starts_with("new concerns file system dev;"));
        assert!(!format!("{public:?}").contains("secret"), "{public:?}");
    }

    #[test]
    fn general_events_show_no_path() {
        for kind in ["daemon", "mount", "stall", "room"] {
            let text = "dev: /hr/secret was removed";
            let sent = json!({
                "seq": 1, "time_ms": 1, "epoch": 1, "kind": kind, "bad": false, "text": text,
            });
            let public = event(serde_json::from_value(sent).unwrap());
            assert!(!format!("{public:?}").contains("secret"), "{public:?}");
        }
    }

    #[test]
    fn quotations_and_paths_are_cut_off() {
        for what in ["web cannot start: secret", "web cannot start dev:/a secret"] {
            let whole = Problem::new(ProblemCode::ServiceDown, what, "rm /secret");
            let public = problem(&whole);
            assert_eq!(public.what, format!("web cannot start; {ASK_AS_ROOT}"));
            assert!(!format!("{public:?}").contains("secret"), "{public:?}");
        }
    }
}
