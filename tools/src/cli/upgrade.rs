//! Refuses to replace a running daemon from which this program cannot take everything over.
//!
//! Excludes: the same check in the packages (`packaging/steps.sh`), which runs before this program
//! is on the machine, and a daemon that starts beside older ones (`upgrade` in `node`).

use daemon::control::Request;
use daemon::control::client::Client;
use daemon::process::daemon_of;
use daemon::settings::Settings;
use failure::{Context, Failure, Outcome};
use reports::answer::Answer;
use reports::status::Status;
use services::shell::Supervisors;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// The only release that upgrades node by node.
const LAST_RELEASE: &str = "1.0.0-rc.4";
/// The releases before it whose status names their version.
const OLDER_CANDIDATES: [&str; 3] = ["1.0.0-rc.1", "1.0.0-rc.2", "1.0.0-rc.3"];
/// The status can wait for nodes that have just failed.
const STATUS_TIME_MAX: Duration = Duration::from_secs(20);
/// Daemons up to the last release say this if the installed program has declined their hand-over.
// Window rc.4: its refusal names no cause, so the command must search the sentence.
const DECLINED: &str = "cannot take over mounts from this version";

/// What lies between a running daemon and this program.
pub(super) enum Obstacle {
    /// The cluster has not reached the last release.
    OlderCluster,
    /// Mounts and supervisors of earlier releases have survived the upgrade to the last one. Each
    /// has a line with its remedy.
    Survivors(Vec<String>),
}

impl Obstacle {
    /// Looks at this machine's daemon. `None` also if none runs.
    pub(super) fn find(settings: &Settings) -> Outcome<Option<Obstacle>> {
        let Some(daemon) = daemon_of(settings)? else {
            return Ok(None);
        };
        if runs_this_program(daemon.pid) {
            return Ok(None);
        }

        let status = status_of(settings);
        if status.as_deref().is_some_and(is_older) {
            return Ok(Some(Obstacle::OlderCluster));
        }

        let mounts = status.iter().flat_map(|status| &status.mounts);
        let mut survivors = Vec::new();
        for mount in mounts.filter(|mount| mount.is_outdated) {
            let dir = &mount.dir;
            survivors.push(format!(
                "the mount on {dir}: unmount it, and mount it again"
            ));
        }

        let groups = Supervisors::beside(&settings.control).too_old();
        for group in groups.context(|| "cannot list the services that run here".into())? {
            survivors.push(format!(
                "service {group}: move it to another node, or stop it and start it again"
            ));
        }
        Ok((!survivors.is_empty()).then_some(Obstacle::Survivors(survivors)))
    }

    /// Recognizes the obstacle behind a daemon's refusal of a restart.
    pub(super) fn behind(refusal: &str) -> Option<Obstacle> {
        refusal.contains(DECLINED).then_some(Obstacle::OlderCluster)
    }

    /// `outcome` says what has stayed as it was.
    pub(super) fn refusal(&self, outcome: &str) -> Failure {
        let text = match self {
            Obstacle::OlderCluster => format!(
                "this version can only take over from a cluster whose nodes all run \
                 {LAST_RELEASE}\nEither upgrade each node to {LAST_RELEASE} first. Or upgrade with \
                 all nodes stopped: stop the services, unmount, and run 'pulsar stop' on each node \
                 before you start the new version on any"
            ),
            Obstacle::Survivors(lines) => format!(
                "this version cannot take over what a version before {LAST_RELEASE} has \
                 started:\n  {}\nDo that while {LAST_RELEASE} runs, and try again. Or upgrade with \
                 all nodes stopped",
                lines.join("\n  ")
            ),
        };
        Failure::new(format!("{text}\n{outcome}"))
    }
}

/// Whether a daemon, or its cluster, has not reached the last release.
// Window rc.4: its status names no level, but a member's has the healing from level 14 on.
fn is_older(status: &Status) -> bool {
    let own = status.nodes.iter().find(|node| node.name == status.node);
    let version = own.and_then(|node| node.build.version.as_deref());
    let is_older_daemon = version.is_some_and(|version| OLDER_CANDIDATES.contains(&version));
    is_older_daemon || status.current && status.healing.is_none()
}

/// False also if this process cannot tell, because that costs only a further question.
fn runs_this_program(pid: i32) -> bool {
    let file_of = |process: &str| {
        let found = std::fs::metadata(format!("/proc/{process}/exe"));
        found.map(|file| (file.dev(), file.ino()))
    };
    matches!((file_of(&pid.to_string()), file_of("self")), (Ok(theirs), Ok(own)) if theirs == own)
}

/// A daemon that gives no status may need the new program all the more. It still refuses a
/// hand-over at a lower level, and its successor replaces a mount that is too old.
fn status_of(settings: &Settings) -> Option<Box<Status>> {
    match Client::of(settings).call(Request::Status, STATUS_TIME_MAX) {
        Ok(Answer::Status(status)) => Some(status),
        Ok(_) => None,
        Err(failure) => {
            tell!("warning: cannot check that this version can take over from pulsard: {failure}");
            None
        }
    }
}
