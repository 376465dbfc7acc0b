//! Lets systemd start the daemon, on machines that run systemd.
//!
//! If systemd did not start the daemon, it does not restart it after a crash, or start it at the
//! next boot. The unit could not start beside it either. So commands leave the start to systemd if
//! it runs and has the unit.

use crate::daemons;
use daemon::settings::{CONFIG_FILE, Settings};
use failure::{Context, Failure, Outcome};
use services::shell::{is_unanswered, run_question};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

const UNIT: &str = "pulsard.service";

struct Systemd {
    /// This path exists if the machine booted with systemd (sd_booted(3)).
    runs: PathBuf,
    /// The search path for `systemctl`. `None` for the usual one.
    path: Option<OsString>,
}

impl Systemd {
    fn of_this_machine() -> Systemd {
        Systemd {
            runs: "/run/systemd/system".into(),
            path: None,
        }
    }

    fn systemctl(&self, args: &[&str]) -> Command {
        let mut command = Command::new("systemctl");
        command
            .args(args)
            .envs(self.path.iter().map(|path| ("PATH", path)));
        command
    }

    /// Whether systemd is starting the unit, or will do so by itself.
    fn is_starting(&self, config: &Path) -> bool {
        let is_coming = |line: &str| {
            line == "ActiveState=activating"
                || line.strip_prefix("Job=").is_some_and(|job| !job.is_empty())
        };
        let shown = || run_question(self.systemctl(&["show", "--property=ActiveState,Job", UNIT]));
        config == Path::new(CONFIG_FILE)
            && self.runs.exists()
            && shown().is_ok_and(|shown| {
                String::from_utf8_lossy(&shown.stdout)
                    .lines()
                    .any(is_coming)
            })
    }

    /// Starts the unit. With `enable`, systemd also starts it at each boot. Returns false if there
    /// is no unit for this daemon.
    fn start(&self, config: &Path, enable: bool) -> Outcome<bool> {
        let has_unit = || {
            // A daemon beside the unit would keep that from starting, so silence counts as a yes.
            let found = run_question(self.systemctl(&["cat", UNIT]));
            is_unanswered(&found) || found.is_ok_and(|output| output.status.success())
        };
        if config != Path::new(CONFIG_FILE) || !self.runs.exists() || !has_unit() {
            return Ok(false);
        }

        let args: &[&str] = if enable {
            &["enable", "--now", UNIT]
        } else {
            &["start", UNIT]
        };

        // `systemctl` returns when the daemon is ready, and the daemon may wait for disks and an
        // address.
        say!(
            "systemd is starting pulsard; if that takes long, 'journalctl -u pulsard' shows what \
             it is waiting for"
        );

        let output = self
            .systemctl(args)
            .output()
            .context(|| "cannot run systemctl".into())?;
        if output.status.success() {
            return Ok(true);
        }

        let command = args.join(" ");
        let why = String::from_utf8_lossy(&output.stderr).trim().to_string();
        Err(Failure::new(format!(
            "'systemctl {command}' failed: {why}; for details, see 'journalctl -u pulsard'"
        )))
    }
}

/// Whether systemd is about to start the daemon of this node, as at boot and after a failed start.
pub(crate) fn is_starting(config: &Path) -> bool {
    Systemd::of_this_machine().is_starting(config)
}

/// Starts the daemon of this node. systemd starts it if it runs and has the unit. Otherwise the
/// daemon starts in the background. With `enable`, systemd also starts it at each boot. Returns
/// false if the daemon was already running.
pub(crate) fn start(config: &Path, netns: Option<&Path>, enable: bool) -> Outcome<bool> {
    // Without settings, systemd would start nothing and report success.
    if daemons::runs(&Settings::load(config)?)? {
        return Ok(false);
    }
    if netns.is_none() && Systemd::of_this_machine().start(config, enable)? {
        return Ok(true);
    }
    let exe = std::env::current_exe().context(|| "cannot find this program".into())?;
    daemons::start_daemon(&exe, config, netns).map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn systemd_starts_the_unit_it_has() {
        let dir = tempfile::tempdir().unwrap();
        let fake = |script: &str| {
            let program = dir.path().join("systemctl");
            std::fs::write(
                &program,
                format!(
                    "#!/bin/sh\necho \"$@\" >> {}/calls\n{script}\n",
                    dir.path().display()
                ),
            )
            .unwrap();
            std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
            let _ = std::fs::remove_file(dir.path().join("calls"));
        };

        let calls = || std::fs::read_to_string(dir.path().join("calls")).unwrap_or_default();
        let path = Some(format!("{}:/bin:/usr/bin", dir.path().display()).into());
        let systemd = Systemd {
            runs: dir.path().into(),
            path,
        };
        let config = Path::new(CONFIG_FILE);

        fake("exit 0");
        assert!(systemd.start(config, true).unwrap());
        assert_eq!(
            calls(),
            "cat pulsard.service\nenable --now pulsard.service\n"
        );
        assert!(systemd.start(config, false).unwrap());
        assert!(calls().ends_with("\nstart pulsard.service\n"));

        fake("[ $1 = cat ] || { echo no disk >&2; exit 1; }");
        assert!(
            systemd
                .start(config, true)
                .unwrap_err()
                .message
                .contains("no disk")
        );

        for (state, job, is_starting) in [
            ("activating", "", true),
            ("inactive", "7", true),
            ("inactive", "", false),
        ] {
            fake(&format!("echo ActiveState={state}; echo Job={job}"));
            assert_eq!(systemd.is_starting(config), is_starting, "{state} {job}");
        }

        // Without the unit, without systemd, and for another node on this machine, the command
        // starts the daemon itself.
        fake("exit 1");
        assert!(!systemd.start(config, true).unwrap());
        fake("exit 0");
        assert!(!systemd.start(Path::new("/srv/other.toml"), true).unwrap());
        assert!(
            !Systemd {
                runs: dir.path().join("none"),
                ..systemd
            }
            .start(config, true)
            .unwrap()
        );
        assert_eq!(calls(), "");
    }
}
