//! Runs services as systemd units, and supervisors too.
//!
//! Invariants:
//! - systemd starts no command of a fenced unit without the service lease. A command for a stop
//!   could change the files of the successor, such as a file with a process id. So the unit needs
//!   its *permit*, an empty file that its drop-in names as `EnvironmentFile=`. systemd reads such a
//!   file before each command, and refuses the command if the file is missing.
//! - A unit that must be killed runs none of its commands for a stop either.
//! - No freeze and no kill waits for systemd. A unit has ended only when systemd says so.

use super::cgroup::Cgroup;
use super::errors::failed;
use super::freezer;
use super::setup::SUPERVISOR;
use super::systemctl::{ask_systemd, is_unanswered, systemctl};
use crate::machine::UnitFault;
use crate::name::Name;
use crate::spec::Fence;
use crate::spec::fence::{WAIVER, container_fault};
use linux::look;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::time::Instant;

const RUNTIME_UNITS: &str = "/run/systemd/system";
/// The file with the settings that a supervisor adds to a unit. The unit's guard asserts that it
/// exists.
const DROP_IN: &str = "zz-pulsar.conf";
/// The drop-in that takes a unit's commands for a stop away.
const NO_STOP_FILE: &str = "zz-pulsar-kill.conf";
/// The text of that drop-in.
const NO_STOP_TEXT: &str = "[Service]\nRestart=no\nExecStop=\nExecStopPost=\n";
/// The directory of the permits. A permit stays after its unit has ended, because systemd can
/// remember the drop-in until its next reload.
const PERMITS: &str = "/run/pulsar-permits";
/// The pause between two kills while systemd ends a unit.
const KILL_PAUSE: Duration = Duration::from_millis(20);
/// How long the node waits for the end of a unit that it has killed as a stray.
const STRAY_TIME_MAX: Duration = Duration::from_secs(5);
/// A start repeats an unanswered question for this long. `systemctl` itself would wait as long.
const START_PATIENCE: Duration = Duration::from_secs(90);

/// Whether systemd runs this machine.
pub fn has_systemd() -> bool {
    Path::new(RUNTIME_UNITS).is_dir()
}

/// The place of [`NO_STOP_FILE`] below a root directory, for the unit whose drop-ins have this
/// directory.
pub(super) fn no_stop_file(root: &Path, dir: &std::ffi::OsStr) -> PathBuf {
    root.join(RUNTIME_UNITS.trim_start_matches('/'))
        .join(dir)
        .join(NO_STOP_FILE)
}

/// Repeats a question without whose answer a service cannot start.
fn patiently<T>(ask: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        let answer = ask();
        if !is_unanswered(&answer) || began.elapsed() >= START_PATIENCE {
            return answer;
        }
    }
}

/// Waits for systemd in `talk`, and repeats `kill` meanwhile. systemd may itself be waiting for a
/// command that it has started in a frozen group, and only a kill ends that wait.
fn keep_killing<T>(kill: impl Fn() + Sync, talk: impl FnOnce() -> T) -> T {
    kill();
    let kill = &kill;
    std::thread::scope(|scope| {
        let (_talking, has_ended) = mpsc::channel::<()>();
        // Without this thread, the question runs into its limit, and the caller kills again.
        let _ = std::thread::Builder::new().spawn_scoped(scope, move || {
            while has_ended.recv_timeout(KILL_PAUSE) == Err(RecvTimeoutError::Timeout) {
                kill();
            }
        });
        talk()
    })
}

/// The properties that [`Properties::fault`] needs.
const FAULT_PROPERTIES: &str = "Id,LoadState,UnitFileState,ActiveState";

/// The properties that name the units which start and stop with a unit.
const PULLED: [&str; 4] = ["Wants", "Requires", "BindsTo", "ConsistsOf"];

/// Some properties of a unit.
#[derive(Debug)]
pub struct Properties(pub String);

impl Properties {
    /// Asks systemd for the properties with these names, between commas.
    pub fn of(unit: &str, names: &str) -> io::Result<Properties> {
        ask_systemd(&["show", "--property", names, "--", unit]).map(Properties)
    }

    /// Whether a supervisor runs the unit. This needs the property `DropInPaths`.
    pub fn has_supervisor(&self) -> bool {
        self.get("DropInPaths").contains(DROP_IN)
    }

    /// The value of a property; empty if the unit lacks it.
    pub fn get(&self, name: &str) -> &str {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or_default()
    }

    /// Says that the unit has no process, and where its server may be.
    pub(super) fn without_process(&self) -> String {
        let id = self.get("Id");
        let stem = self.get("Id").trim_end_matches(".service");
        let pulled = PULLED
            .iter()
            .flat_map(|name| self.get(name).split(' '))
            .filter(|unit| unit.ends_with(".service"));
        let pulled = Vec::from_iter(BTreeSet::from_iter(
            pulled.filter(|unit| !unit.starts_with("systemd-")),
        ));
        let has_template = || {
            Properties::of(&format!("{stem}@0.service"), "LoadState")
                .is_ok_and(|one| one.get("LoadState") == "loaded")
        };
        let advice = if !pulled.is_empty() {
            format!(
                ", and only pulls in {}; name the unit that runs the server",
                pulled.join(", ")
            )
        } else if has_template() {
            format!("; name the instance that runs the server, as {stem}@NAME")
        } else {
            "; name a unit whose server stays in its control group".into()
        };
        format!("{id} has no process of its own{advice}")
    }

    /// Says why no supervisor could fence the unit, as far as its file shows that.
    pub(super) fn unfenceable(&self) -> Option<String> {
        if self.get("Type") == "oneshot" {
            Some(self.without_process())
        } else {
            container_fault(self.get("Id"), self.get("ExecStart"))
        }
    }

    pub(super) fn fault(&self) -> Option<UnitFault> {
        let faults = [
            (
                matches!(self.get("ActiveState"), "active" | "reloading"),
                UnitFault::Active,
            ),
            (self.get("LoadState") != "loaded", UnitFault::Missing),
            (
                self.get("UnitFileState").starts_with("enabled"),
                UnitFault::Enabled,
            ),
        ];
        faults
            .into_iter()
            .find_map(|(has, fault)| has.then_some(fault))
    }
}

/// The main name and the fault of each unit, in their order.
pub(crate) fn faults(units: &[&str]) -> io::Result<Vec<(String, Option<UnitFault>)>> {
    if units.is_empty() {
        return Ok(Vec::new());
    }
    let text = ask_systemd(&[&["show", "--property", FAULT_PROPERTIES, "--"], units].concat())?;
    Ok(text
        .split("\n\n")
        .map(|part| Properties(part.into()))
        .map(|found| (found.get("Id").into(), found.fault()))
        .collect())
}

/// The units that no supervisor could fence, each with the reason.
pub(crate) fn unfenceable(units: Vec<String>) -> BTreeMap<String, String> {
    units
        .into_iter()
        .filter_map(|unit| {
            Unit::look(&unit, Fence::Checked)
                .ok()?
                .1
                .unfenceable()
                .map(|why| (unit, why))
        })
        .collect()
}

/// The name of the unit of a mount, as `systemd-escape --path` makes it.
fn mount_unit(dir: &str) -> String {
    let escape = |(at, byte): (usize, u8)| match byte {
        b'/' => "-".into(),
        _ if byte.is_ascii_alphanumeric() || b":_".contains(&byte) || byte == b'.' && at > 0 => {
            char::from(byte).to_string()
        }
        _ => format!("\\x{byte:02x}"),
    };
    String::from_iter(dir.trim_matches('/').bytes().enumerate().map(escape)) + ".mount"
}

/// The command that starts a supervisor as a unit. At a shutdown, systemd then stops the supervisor
/// before the mounts and the network.
pub(crate) fn supervisor_command(
    unit: &str,
    group: &Name,
    mounts: &[(String, String)],
    setup: &str,
) -> tokio::process::Command {
    let mut command = tokio::process::Command::new("systemd-run");
    command.args([
        "--quiet",
        "--collect",
        "--unit",
        unit,
        "--description",
        &format!("Pulsar's keeper of {group}"),
    ]);

    let mounts = mounts
        .iter()
        .map(|(_, dir)| mount_unit(dir))
        .filter(|unit| unit.len() < 256);
    let after = ["pulsard.service".into(), "network.target".into()]
        .into_iter()
        .chain(mounts)
        .map(|unit| format!("After={unit}"));
    let fixed = [
        "Delegate=yes",
        "KillMode=mixed",
        "TimeoutStopSec=300",
        "OOMScoreAdjust=-900",
        "RefuseManualStop=yes",
    ]
    .map(String::from);
    for property in after.chain(fixed) {
        command.args(["--property", &property]);
    }

    // systemd would take a dollar sign for a variable.
    command.args([
        &format!("/proc/{}/exe", std::process::id()),
        SUPERVISOR,
        &setup.replace('$', "$$"),
    ]);
    command
}

/// The control group in which systemd keeps all slices.
fn root_group() -> io::Result<&'static str> {
    static ROOT: OnceLock<String> = OnceLock::new();
    if let Some(root) = ROOT.get() {
        return Ok(root);
    }
    let found = Properties::of("-.slice", "ControlGroup")?;
    Ok(ROOT.get_or_init(|| found.get("ControlGroup").trim_end_matches('/').into()))
}

/// The path of a slice in the hierarchy of control groups: `a-b.slice` lies in `a.slice`.
fn slice_path(slice: &str) -> String {
    let name = slice.trim_end_matches(".slice").trim_matches('-');
    let ends = name
        .match_indices('-')
        .map(|(at, _)| at)
        .chain((!name.is_empty()).then_some(name.len()));
    ends.map(|end| format!("/{}.slice", &name[..end])).collect()
}

/// The settings that Pulsar adds to a unit while it runs it.
fn drop_in(supervisor: Option<&str>) -> String {
    format!(
        "[Unit]\nStartLimitIntervalSec=0\nAfter={}\n[Service]\nRestart=no\n",
        supervisor.unwrap_or("network.target")
    )
}

/// The variables as systemd reads them from an `EnvironmentFile=`.
fn variables_text(env: &BTreeMap<String, String>) -> String {
    const SPECIAL_IN_QUOTES: &str = "\"\\`$";
    let mut text = String::new();
    for (key, value) in env {
        let _ = write!(text, "{key}=\"");
        for c in value.chars() {
            if SPECIAL_IN_QUOTES.contains(c) {
                text.push('\\');
            }
            text.push(c);
        }
        text += "\"\n";
    }
    text
}

/// The unit of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unit {
    pub name: String,
    pub cgroup: Cgroup,
    /// Whether its server is outside its group, like the kernel's NFS server. Only its own commands
    /// can end it.
    pub remains: bool,
    /// Whether the unit has ended when its group is empty, whatever systemd says.
    #[serde(default)]
    pub is_checked: bool,
}

pub(super) enum Activity {
    /// With the id of its main process, if systemd knows one.
    Active(Option<u32>),
    /// An administrator or a package has asked systemd to stop the unit, and perhaps to start it
    /// again.
    Restarting,
    /// With the result in systemd's words.
    Ended(String),
    /// Its group is empty, and systemd sees no failure in that.
    Empty,
}

impl Unit {
    /// Asks systemd about a unit, which need not exist.
    pub(super) fn look(name: &str, fence: Fence) -> io::Result<(Unit, Properties)> {
        let names = format!(
            "{FAULT_PROPERTIES},Job,Slice,Type,RemainAfterExit,ExecStart,DropInPaths,{}",
            PULLED.join(",")
        );
        let found = Properties::of(name, &names)?;
        let cgroup = Cgroup::at(&format!(
            "{}{}/{}",
            root_group()?,
            slice_path(found.get("Slice")),
            found.get("Id")
        ))?;
        let remains = fence == Fence::Waived
            || found.get("Type") == "oneshot" && found.get("RemainAfterExit") == "yes";

        Ok((
            Unit {
                name: found.get("Id").into(),
                cgroup,
                remains,
                is_checked: fence == Fence::Checked,
            },
            found,
        ))
    }

    /// Checks that Pulsar may run a unit.
    pub(super) fn find(name: &str, fence: Fence) -> io::Result<Unit> {
        let (unit, found) = patiently(|| Unit::look(name, fence))?;
        let fault = found
            .fault()
            .map(|fault| format!("this node {}", fault.describe(name)));
        let unfenceable = || {
            unit.is_checked
                .then(|| found.unfenceable())
                .flatten()
                .map(|why| format!("{why}; {WAIVER}"))
        };
        fault
            .or_else(unfenceable)
            .map_or(Ok(unit), |why| Err(io::Error::other(why)))
    }

    fn file(&self, name: &str) -> PathBuf {
        Path::new(RUNTIME_UNITS).join(format!("{}.d/{name}", self.name))
    }

    fn write_file(&self, name: &str, text: &str) -> io::Result<()> {
        std::fs::create_dir_all(self.file("")).and_then(|()| std::fs::write(self.file(name), text))
    }

    fn remove_file(&self, name: &str) {
        let _ =
            std::fs::remove_file(self.file(name)).and_then(|()| std::fs::remove_dir(self.file("")));
    }

    /// The file that exists while a supervisor runs the unit.
    pub(super) fn supervisors_file(&self) -> PathBuf {
        self.file(DROP_IN)
    }

    fn has_no_supervisor(&self) -> bool {
        look::is_absent(&self.supervisors_file())
    }

    fn permit(&self) -> PathBuf {
        // systemd takes the path for a pattern, in which a backslash is special.
        Path::new(PERMITS).join(self.name.replace('\\', "+"))
    }

    /// systemd shows `Environment=` to all users, so the variables lie in a file that only root
    /// can read. Like a permit, it stays after the unit has ended.
    fn variables_file(&self) -> PathBuf {
        self.permit().with_extension("variables")
    }

    fn write_variables(&self, env: &BTreeMap<String, String>) -> io::Result<()> {
        let text = variables_text(env);
        std::fs::create_dir_all(PERMITS)
            .and_then(|()| linux::files::replace(&self.variables_file(), text.as_bytes(), 0o600))
            .map_err(failed(format!("cannot write to {PERMITS}")))
    }

    /// Lets systemd start the unit's commands.
    pub(super) fn allow_commands(&self) -> io::Result<()> {
        std::fs::create_dir_all(PERMITS)
            .and_then(|()| std::fs::write(self.permit(), ""))
            .map_err(failed(format!("cannot write to {PERMITS}")))
    }

    fn forbid_commands(&self) -> io::Result<()> {
        match std::fs::remove_file(self.permit()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed(format!("cannot write to {PERMITS}"))),
        }
    }

    /// Stops the unit's processes, and lets systemd start no others. Fails if any may still run.
    pub(super) fn freeze(&self) -> io::Result<()> {
        let forbidden = self.forbid_commands();
        if freezer::freeze(&self.cgroup).is_err() {
            // The fence matters more than systemd, which starts nothing here without the permit.
            self.cgroup.freeze(true)?;
        }
        forbidden
    }

    /// Undoes [`Unit::freeze`] and [`Unit::strike`].
    pub(super) fn thaw(&self) -> io::Result<()> {
        freezer::thaw(&self.cgroup)?;
        self.allow_commands()
    }

    /// Whether the unit has processes that no supervisor of this machine has started.
    pub(super) fn is_stray(&self) -> bool {
        // A supervisor may start or stop the unit between two looks.
        (0..2).all(|_| self.has_no_supervisor() && self.cgroup.is_populated())
    }

    /// When such an instance began, on the monotonic clock. `None` if there is none, or if systemd
    /// does not answer.
    pub(super) fn stray_since(&self) -> Option<Duration> {
        const BEGAN: &str = "InactiveExitTimestampMonotonic";
        if !self.is_stray() {
            return None;
        }
        let micros = Properties::of(&self.name, BEGAN)
            .ok()?
            .get(BEGAN)
            .parse()
            .ok()?;
        Some(Duration::from_micros(micros))
    }

    /// This needs the properties `ActiveState` and `Job`.
    pub(super) fn has_no_process(&self, found: &Properties) -> bool {
        found.get("ActiveState") == "active"
            && found.get("Job").is_empty()
            && self.cgroup.is_empty()
    }

    /// Whether the unit runs, starts or stops. This needs the same properties.
    pub(super) fn is_busy(&self, found: &Properties) -> bool {
        !(matches!(found.get("ActiveState"), "inactive" | "failed")
            && found.get("Job").is_empty()
            && self.cgroup.is_empty())
    }

    /// Gives the unit its commands for a stop back, after a kill that has ended late. Returns
    /// whether systemd must reload.
    pub(super) fn restore_stop(&self) -> bool {
        let is_late = self.file(NO_STOP_FILE).exists() && self.has_ended();
        if is_late {
            self.tidy();
        }
        is_late
    }

    /// Says why a start has failed that systemd calls good.
    pub(super) fn empty_start(&self) -> Option<String> {
        let why = || {
            Unit::look(&self.name, Fence::Checked).map_or_else(
                |error| error.to_string(),
                |(_, found)| found.without_process(),
            )
        };
        (self.is_checked && matches!(self.activity(), Ok(Activity::Empty)))
            .then(|| format!("{}; {WAIVER}", why()))
    }

    /// Adds Pulsar's settings. `supervisor` is the supervisor's own unit.
    pub(super) fn prepare(
        &self,
        supervisor: Option<&str>,
        env: &BTreeMap<String, String>,
    ) -> io::Result<()> {
        self.remove_file(NO_STOP_FILE);
        self.write_variables(env)?;
        let mut text = drop_in(supervisor);
        let _ = writeln!(text, "EnvironmentFile={}", self.variables_file().display());
        // Only a stop could end a unit that remains, and that would run its commands after a kill.
        if self.is_checked {
            text += "RemainAfterExit=no\n";
        }
        // If systemd skipped the stop of an unfenced server, that server would run on unnoticed.
        if !self.remains {
            let _ = writeln!(text, "EnvironmentFile={}", self.permit().display());
        }
        self.write_file(DROP_IN, &text)?;

        // systemd forgets a unit that nothing uses, and then needs no reload.
        let loaded = patiently(|| Properties::of(&self.name, "NeedDaemonReload,DropInPaths"))?;
        if loaded.get("NeedDaemonReload") == "yes" || !loaded.has_supervisor() {
            systemctl(&["daemon-reload"])?;
        }
        Ok(())
    }

    /// The command that starts or stops the unit, and waits for the result.
    pub(super) fn command(&self, verb: &str) -> tokio::process::Command {
        let mut command = tokio::process::Command::new("systemctl");
        command.args([verb, "--", &self.name]);
        command
    }

    /// The command that prints the unit's output from now on.
    pub(super) fn journal_command(&self) -> tokio::process::Command {
        let mut command = tokio::process::Command::new("journalctl");
        let since = format!("--since=@{}", cluster::shell::clock::unix_seconds());
        command.args([
            "--quiet",
            "--follow",
            "--no-tail",
            "--output=cat",
            &since,
            &format!("--unit={}", self.name),
        ]);
        command
    }

    pub(super) fn activity(&self) -> io::Result<Activity> {
        // A restart may end during the question.
        let was_empty = self.is_checked && self.cgroup.is_empty();
        let found = Properties::of(&self.name, "ActiveState,Result,Job,MainPID")?;
        let main = found.get("MainPID").parse().ok().filter(|pid| *pid > 0);
        // A command that systemd has refused during a freeze leaves the result `resources`.
        let is_sound = matches!(found.get("Result"), "success" | "resources");
        Ok(match found.get("ActiveState") {
            _ if was_empty && self.has_no_process(&found) => Activity::Empty,
            "active" | "reloading" | "refreshing" => Activity::Active(main),
            _ if is_sound && !found.get("Job").is_empty() => Activity::Restarting,
            _ if found.get("Result") == "success" && self.is_checked => Activity::Empty,
            _ => Activity::Ended(found.get("Result").into()),
        })
    }

    pub(super) fn stop(&self) {
        let _ = systemctl(&["stop", "--no-block", "--", &self.name]);
    }

    /// Kills the unit's processes. Its group stays frozen, because a stray, or the unit of an older
    /// supervisor, needs no permit. So the caller must repeat this until the unit has ended.
    pub(super) fn strike(&self) {
        if !self.remains {
            // Each of the first two steps alone keeps the commands for a stop from running.
            let _ = self.forbid_commands();
            let _ = self.cgroup.freeze(true);
            self.cgroup.kill();
        }
    }

    fn has_ended(&self) -> bool {
        self.cgroup.is_empty()
            && Properties::of(&self.name, "ActiveState,Job")
                .is_ok_and(|found| !self.is_busy(&found))
    }

    fn tidy(&self) {
        // The next start tries this again, and reports an error.
        let _ = self.thaw();
        self.remove_file(NO_STOP_FILE);
        let _ = systemctl(&["reset-failed", "--", &self.name]);
    }

    /// Returns whether the unit has ended, and then removes Pulsar's settings.
    pub(super) fn finish(&self) -> bool {
        let has_ended = self.has_ended();
        if has_ended {
            self.release();
        }
        has_ended
    }

    fn release(&self) {
        self.remove_file(DROP_IN);
        // An instance that somebody starts by hand must not get the service's secrets.
        let _ = self.write_variables(&BTreeMap::new());
        self.tidy();
    }

    /// Whether only a stop can end the unit now: a start still waits, or systemd keeps it active
    /// without processes.
    fn outlives_kills(&self) -> bool {
        let lingers = |found: Properties| {
            found.get("ActiveState") == "inactive" || found.get("SubState") == "exited"
        };
        self.cgroup.is_empty()
            && Properties::of(&self.name, "ActiveState,SubState").is_ok_and(lingers)
    }

    /// Whether systemd keeps the unit active without processes, and nobody has checked that its
    /// server stays in the group. Only the unit's own commands could end such a server.
    fn may_hide_server(&self) -> bool {
        !self.is_checked
            && Properties::of(&self.name, "SubState")
                .is_ok_and(|found| found.get("SubState") == "exited")
    }

    /// Takes one step towards the unit's end by force. Returns whether it has ended.
    pub(super) fn clear(&self) -> bool {
        let strike = || self.strike();
        if keep_killing(strike, || self.has_ended()) {
            self.release();
            return true;
        }

        if self.remains || keep_killing(strike, || self.outlives_kills()) {
            if self.remains || self.may_hide_server() {
                let _ = self.thaw();
            }
            self.stop();
        }
        false
    }

    /// Ends a unit that no supervisor runs. This blocks.
    pub(super) fn kill_stray(&self) {
        // This node's supervisor may start the unit as soon as it has ended.
        let strike = || {
            if self.has_no_supervisor() {
                self.strike();
            }
        };
        let is_written = self.write_file(NO_STOP_FILE, NO_STOP_TEXT).is_ok();
        let has_ended = keep_killing(strike, || {
            let may_stop = is_written && systemctl(&["daemon-reload"]).is_ok();
            self.await_stray(may_stop)
        });

        if has_ended {
            self.tidy();
            // The next stop needs its commands again.
            let _ = systemctl(&["daemon-reload"]);
        } else {
            // From now on, nobody would kill a command that holds up systemd.
            let _ = self.cgroup.freeze(false);
        }
    }

    /// Returns whether a killed stray has ended in time. `may_stop` says whether systemd has
    /// forgotten its commands for a stop.
    fn await_stray(&self, may_stop: bool) -> bool {
        let began = Instant::now();
        while began.elapsed() < STRAY_TIME_MAX && self.has_no_supervisor() {
            if self.has_ended() {
                return true;
            }
            if may_stop && self.outlives_kills() {
                self.stop();
            }
            std::thread::sleep(KILL_PAUSE);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rules_of_systemd() {
        assert_eq!(
            mount_unit("/mnt/my-data.1/a b"),
            "mnt-my\\x2ddata.1-a\\x20b.mount"
        );
        assert_eq!(
            ["-.slice", "system-pg.slice"].map(slice_path),
            ["", "/system.slice/system-pg.slice"]
        );
    }

    /// systemd answers only after the third kill.
    #[test]
    fn kills_continue_while_systemd_is_silent() {
        let (killed, kills) = mpsc::channel();
        let kill = || killed.send(()).unwrap();
        assert_eq!(keep_killing(kill, || kills.iter().take(3).count()), 3);
    }

    #[test]
    fn a_start_repeats_only_unanswered_questions() {
        let errors = [io::ErrorKind::TimedOut, io::ErrorKind::Other];
        let asked = std::cell::Cell::new(0);
        let answer: io::Result<()> = patiently(|| Err(errors[asked.replace(1)].into()));
        assert_eq!(answer.unwrap_err().kind(), io::ErrorKind::Other);
    }

    #[test]
    fn variables_stay_text_in_a_unit() {
        let value = "1\"\nB=$HOME `id` %h\\";
        let text = variables_text(&[("A".into(), value.into())].into());
        assert_eq!(text, "A=\"1\\\"\nB=\\$HOME \\`id\\` %h\\\\\"\n");
    }
}
