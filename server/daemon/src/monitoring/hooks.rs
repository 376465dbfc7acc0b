//! Runs event hooks: the programs in `hooks.d` beside the settings, in the order of their names.
//!
//! Invariants:
//! - Programs run one after the other, for each event in turn. A program that hangs is killed after
//!   a while.
//! - A program runs only if no user except root, or the daemon's own, can change it, or any
//!   directory or link on its path.
//! - Programs get the contents of an event in their environment, never on a command line.

mod troubles;

pub(crate) use troubles::HookTroubles;

use linux::look::{self, patiently};
use reports::events::{Event, EventLog};
use reports::names::show_name;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The directory, beside the settings.
const DIRECTORY: &str = "hooks.d";
/// How long a program may take for an event.
const TIME_MAX: Duration = Duration::from_secs(60);
/// The exit codes of a shell that cannot run a command.
const NO_COMMAND: [i32; 2] = [126, 127];
/// The maximum number of links in a path, as in Linux.
const LINKS_MAX: u32 = 40;

/// The directory with a node's programs.
pub(crate) fn directory(settings: &Path) -> PathBuf {
    settings.with_file_name(DIRECTORY)
}

/// Runs the programs for each event, until the daemon exits. `ended` hears of each event for which
/// a program has run.
pub(crate) async fn follow(
    log: &EventLog,
    directory: &Path,
    cluster: &str,
    node: &str,
    troubles: &HookTroubles,
    ended: impl Fn(&Event),
) {
    let mut newest = log.newest();
    let mut seen = 0;
    while newest.wait_for(|newest| *newest > seen).await.is_ok() {
        let news = log.since(seen);
        seen = news.last().map_or(seen, |event| event.seq);
        tell(&news, directory, cluster, node, troubles, &ended).await;
    }
}

/// Runs the programs for these events.
pub(crate) async fn tell(
    news: &[Event],
    directory: &Path,
    cluster: &str,
    node: &str,
    troubles: &HookTroubles,
    ended: impl Fn(&Event),
) {
    let found = directory.to_path_buf();
    let Programs { safe, refusals, .. } = tokio::task::spawn_blocking(move || programs(&found))
        .await
        .unwrap_or_default();
    for refusal in &refusals {
        tracing::warn!("{refusal}");
    }

    for event in news.iter().filter(|_| !safe.is_empty()) {
        for program in &safe {
            let trouble = run(program, event, cluster, node).await;
            troubles.record(program, event.kind, trouble);
        }
        ended(event);
    }
}

/// The programs in a directory.
#[derive(Default)]
pub(crate) struct Programs {
    safe: Vec<PathBuf>,
    not_executable: Vec<PathBuf>,
    /// Why each other program does not run.
    pub refusals: Vec<String>,
}

impl Programs {
    fn refuse(&mut self, path: &Path, why: &io::Error) {
        let text = format!("pulsard does not run {}: {why}", path.display());
        self.refusals.push(show_name(text.as_bytes()));
    }
}

/// Finds the programs in a directory, without hidden files and editors' backups.
pub(crate) fn programs(directory: &Path) -> Programs {
    let mut programs = Programs::default();
    let mut files = Vec::new();
    match patiently(|| look::list(directory)) {
        Ok(entries) => files.extend(entries.iter().map(std::fs::DirEntry::path)),
        Err(error) => programs.refuse(&directory.join("*"), &error),
    }
    files.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !name.starts_with('.') && !name.ends_with('~')
    });
    files.sort();

    // Even with the sticky bit, other users could add a hard link to one of root's programs.
    let is_shared = directory
        .metadata()
        .is_ok_and(|directory| directory.mode() & 0o022 != 0);
    for path in files {
        match path.metadata() {
            // For example, the target of a link is gone.
            Err(error) => programs.refuse(&path, &error),
            Ok(file) if !file.is_file() => {}
            Ok(file) if file.mode() & 0o111 == 0 => programs.not_executable.push(path),
            Ok(_) if is_shared => programs.refuse(&path, &changeable(directory)),
            Ok(_) => match require_safe(&path) {
                Ok(()) => programs.safe.push(path),
                Err(why) => programs.refuse(&path, &why),
            },
        }
    }

    programs
}

/// Follows a path as the kernel does, and fails at the first step that another user can change.
fn require_safe(path: &Path) -> io::Result<()> {
    let mut place = PathBuf::new();
    let mut rest = std::path::absolute(path)?;
    let mut links = 0;
    loop {
        let mut steps = rest.components();
        let Some(step) = steps.next() else {
            return Ok(());
        };

        place.push(step);
        rest = steps.as_path().to_owned();
        let file = place.symlink_metadata()?;

        // The sticky bit keeps other users from replacing the next step.
        let is_sticky = file.is_dir() && file.mode() & 0o1000 != 0;
        let is_shared = file.mode() & 0o022 != 0 && !is_sticky && !file.is_symlink();
        if is_shared || file.uid() != 0 && file.uid() != nix::unistd::geteuid().as_raw() {
            return Err(changeable(&place));
        }

        if file.is_symlink() {
            links += 1;
            if links > LINKS_MAX {
                return Err(nix::errno::Errno::ELOOP.into());
            }
            rest = place.read_link()?.join(rest);
            place.pop();
        }
    }
}

fn changeable(path: &Path) -> io::Error {
    io::Error::other(format!(
        "users other than root can change {}; run 'chown root' and 'chmod go-w' on it",
        path.display()
    ))
}

/// Returns why the program could not do its work, if that is so.
async fn run(program: &Path, event: &Event, cluster: &str, node: &str) -> Option<String> {
    // The kind is written as in the JSON of `pulsar events`.
    let kind = serde_json::to_value(event.kind)
        .ok()
        .and_then(|kind| kind.as_str().map(str::to_owned))
        .unwrap_or_default();
    let problem = event.problem.as_ref().map(|about| &about.problem);
    let started = Command::new(program)
        .env("PULSAR_CLUSTER", cluster)
        .env("PULSAR_NODE", node)
        .env("PULSAR_KIND", kind)
        .env("PULSAR_BAD", if event.bad { "1" } else { "0" })
        .env("PULSAR_EPOCH", event.epoch.to_string())
        .env("PULSAR_TIME_MS", event.time_ms.to_string())
        .env("PULSAR_TEXT", &event.text)
        .env(
            "PULSAR_SERVICE",
            event.service.as_deref().unwrap_or_default(),
        )
        .env("PULSAR_CODE", problem.map_or("", |one| one.code_name()))
        .env("PULSAR_ACTION", problem.map_or("", |one| &one.action))
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .status();

    let program = program.display();
    match tokio::time::timeout(TIME_MAX, started).await {
        Ok(Ok(status)) if status.success() => None,
        Ok(Ok(status)) => {
            tracing::warn!("{program} failed for the event {:?}: {status}", event.text);
            let lacks_command = status.code().is_some_and(|code| NO_COMMAND.contains(&code));
            lacks_command.then(|| "it calls a command that is missing, or not executable".into())
        }
        Ok(Err(e)) => {
            tracing::warn!("cannot run {program}: {e}");
            Some(format!("{e}; check its first line"))
        }
        Err(_) => {
            let why = format!(
                "did not finish within {} s and was killed",
                TIME_MAX.as_secs()
            );
            tracing::warn!("{program} {why}");
            Some(format!("it {why}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::events::Kind;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    fn write(path: &Path, mode: u32) {
        let out = path.with_file_name("out").display().to_string();
        std::fs::write(
            path,
            format!("#!/bin/sh\necho \"$0 $PULSAR_BAD $PULSAR_KIND $PULSAR_TEXT\" >> {out}\n"),
        )
        .unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn shared_directories_disable_their_programs() {
        let dir = tempfile::tempdir().unwrap();
        let hooks = dir.path().join("hooks.d");
        let bin = dir.path().join("bin");
        let chmod = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap()
        };
        for dir in [&hooks, &bin] {
            std::fs::create_dir(dir).unwrap();
        }

        write(&bin.join("mail"), 0o755);
        std::os::unix::fs::symlink("../bin/mail", hooks.join("10")).unwrap();
        for (modes, runs) in [
            ([0o755, 0o755, 0o755], 1),
            ([0o1777, 0o755, 0o755], 1),
            ([0o777, 0o755, 0o755], 0),
            ([0o755, 0o1777, 0o755], 0),
            ([0o755, 0o755, 0o775], 0),
        ] {
            for (path, mode) in [dir.path(), &hooks, &bin].into_iter().zip(modes) {
                chmod(path, mode);
            }
            let found = programs(&hooks);
            assert_eq!(
                (found.safe.len(), found.refusals.len()),
                (runs, 1 - runs),
                "{modes:?}"
            );
        }
    }

    #[test]
    fn unreadable_hooks_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let hooks = dir.path().join("hooks.d");
        assert!(programs(&hooks).refusals.is_empty());

        // This link to itself is first the unreadable directory, and then an unreadable hook.
        std::os::unix::fs::symlink(&hooks, &hooks).unwrap();
        assert_eq!(programs(&hooks).refusals.len(), 1);
        assert_eq!(programs(dir.path()).refusals.len(), 1);
    }

    #[tokio::test]
    async fn each_program_gets_each_event() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        for (name, mode) in [
            ("20-b", 0o755),
            ("10-a", 0o700),
            ("unsafe", 0o777),
            ("text", 0o644),
            (".hidden", 0o755),
        ] {
            write(&dir.path().join(name), mode);
        }

        let log = EventLog::new(Arc::new(|| 5));
        log.warn(Kind::NodeDown, "$(n1) is; down");
        log.inform(Kind::Daemon, "2");
        let out = dir.path().join("out");
        let lines = || {
            std::fs::read_to_string(&out)
                .unwrap_or_default()
                .lines()
                .count()
        };

        let all_written = async {
            while lines() < 4 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let troubles = HookTroubles::default();
        tokio::select! {
            () = follow(&log, dir.path(), "c", "n1", &troubles, |_| {}) => {}
            () = all_written => {}
        }

        let place = dir.path().display();
        let expected = [
            "10-a 1 node_down $(n1) is; down",
            "20-b 1 node_down $(n1) is; down",
            "10-a 0 daemon 2",
            "20-b 0 daemon 2",
        ];
        let expected: Vec<String> = expected
            .iter()
            .map(|line| format!("{place}/{line}"))
            .collect();
        assert_eq!(
            std::fs::read_to_string(&out)
                .unwrap()
                .lines()
                .collect::<Vec<_>>(),
            expected
        );
    }
}
