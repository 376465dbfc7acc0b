//! Runs services as systemd units, and keepers too.
//!
//! Invariant: a unit that must be killed runs none of its commands for a stop. Those could change the files of its successor, such
//! as a file with a process id. So its control group stays frozen, and whatever systemd starts there is killed too.

use super::cgroup::Cgroup;
use crate::shell::{KEEPER, failed, printed_by};
use crate::{Name, UnitFault};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const RUNTIME_UNITS: &str = "/run/systemd/system";
/// The file with the settings that Pulsar adds to a unit.
const DROP_IN: &str = "zz-pulsar.conf";

/// Whether systemd runs this machine.
pub fn has_systemd() -> bool {
    Path::new(RUNTIME_UNITS).is_dir()
}

/// Whether the machine shuts down. systemd then stops the units before their keeper.
pub(crate) fn is_shutting_down() -> bool {
    let output = Command::new("systemctl").arg("is-system-running").stdin(Stdio::null()).output();
    output.is_ok_and(|output| output.stdout == b"stopping\n")
}

/// Runs `systemctl`, and returns its output.
pub fn systemctl(args: &[&str]) -> io::Result<String> {
    let output = Command::new("systemctl").args(args).stdin(Stdio::null()).output().map_err(failed("cannot run systemctl"))?;
    Ok(String::from_utf8_lossy(&printed_by("systemctl", output)?).into_owned())
}

/// The properties that [`Properties::fault`] needs.
const FAULT_PROPERTIES: &str = "Id,LoadState,UnitFileState,ActiveState";

/// Some properties of a unit.
#[derive(Debug)]
pub struct Properties(pub String);

impl Properties {
    /// Asks systemd for the properties with these names, between commas.
    pub fn of(unit: &str, names: &str) -> io::Result<Properties> {
        systemctl(&["show", "--property", names, "--", unit]).map(Properties)
    }

    /// Whether a keeper runs the unit. This needs the property `DropInPaths`.
    pub fn has_keeper(&self) -> bool {
        self.get("DropInPaths").contains(DROP_IN)
    }

    /// The value of a property; empty if the unit lacks it.
    pub fn get(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    fn fault(&self) -> Option<UnitFault> {
        let faults = [
            (matches!(self.get("ActiveState"), "active" | "reloading"), UnitFault::Active),
            (self.get("LoadState") != "loaded", UnitFault::Missing),
            (self.get("UnitFileState").starts_with("enabled"), UnitFault::Enabled),
        ];
        faults.into_iter().find_map(|(has, fault)| has.then_some(fault))
    }
}

/// The main name and the fault of each unit, in their order.
pub(crate) fn faults(units: &[&str]) -> io::Result<Vec<(String, Option<UnitFault>)>> {
    if units.is_empty() {
        return Ok(Vec::new());
    }
    let text = systemctl(&[&["show", "--property", FAULT_PROPERTIES, "--"], units].concat())?;
    Ok(text.split("\n\n").map(|part| Properties(part.into())).map(|found| (found.get("Id").into(), found.fault())).collect())
}

/// The name of the unit of a mount, as `systemd-escape --path` makes it.
fn mount_unit(dir: &str) -> String {
    let escape = |(at, byte): (usize, u8)| match byte {
        b'/' => "-".into(),
        _ if byte.is_ascii_alphanumeric() || b":_".contains(&byte) || byte == b'.' && at > 0 => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    String::from_iter(dir.trim_matches('/').bytes().enumerate().map(escape)) + ".mount"
}

/// The command that starts a keeper as a unit. At a shutdown, systemd then stops the keeper before the mounts and the network.
pub(crate) fn keeper_command(unit: &str, seat: &Name, mounts: &[(String, String)], setup: &str) -> tokio::process::Command {
    let mut command = tokio::process::Command::new("systemd-run");
    command.args(["--quiet", "--collect", "--unit", unit, "--description", &format!("Pulsar's keeper of {seat}")]);
    let mounts = mounts.iter().map(|(_, dir)| mount_unit(dir)).filter(|unit| unit.len() < 256);
    let after = ["pulsard.service".into(), "network.target".into()].into_iter().chain(mounts).map(|unit| format!("After={unit}"));
    let fixed = ["Delegate=yes", "KillMode=mixed", "TimeoutStopSec=300", "OOMScoreAdjust=-900"].map(String::from);
    for property in after.chain(fixed) {
        command.args(["--property", &property]);
    }
    // systemd would take a dollar sign for a variable.
    command.args([&format!("/proc/{}/exe", std::process::id()), KEEPER, &setup.replace('$', "$$")]);
    command
}

/// The path of a slice in the hierarchy of control groups: `a-b.slice` lies in `a.slice`.
fn slice_path(slice: &str) -> String {
    let name = slice.trim_end_matches(".slice").trim_matches('-');
    let ends = name.match_indices('-').map(|(at, _)| at).chain((!name.is_empty()).then_some(name.len()));
    ends.map(|end| format!("/{}.slice", &name[..end])).collect()
}

/// The settings that Pulsar adds to a unit while it runs it.
fn drop_in(keeper: Option<&str>, env: &BTreeMap<String, String>) -> String {
    let escape = |c: char| match c {
        '%' => "%%".into(),
        _ if c.is_ascii() && !c.is_ascii_alphanumeric() => format!("\\x{:02x}", u32::from(c)),
        _ => c.to_string(),
    };
    let mut text =
        format!("[Unit]\nStartLimitIntervalSec=0\nAfter={}\n[Service]\nRestart=no\n", keeper.unwrap_or("network.target"));
    for (key, value) in env {
        let _ = writeln!(text, "Environment=\"{key}={}\"", String::from_iter(value.chars().map(escape)));
    }
    text
}

/// The unit of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Unit {
    pub name: String,
    pub cgroup: Cgroup,
    /// Whether the unit stays active without a process, like the kernel's NFS server. Only its own commands can end it.
    remains: bool,
}

pub(super) enum Activity {
    Active,
    /// An administrator or a package has asked systemd to stop the unit, and perhaps to start it again.
    Restarting,
    /// With the result in systemd's words.
    Ended(String),
}

impl Unit {
    /// Checks that Pulsar may run a unit.
    pub(super) fn find(name: &str) -> io::Result<Unit> {
        let found = Properties::of(name, &format!("{FAULT_PROPERTIES},Slice,Type,RemainAfterExit"))?;
        if let Some(fault) = found.fault() {
            return Err(io::Error::other(format!("this node {}", fault.describe(name))));
        }
        let root = Properties::of("-.slice", "ControlGroup")?.get("ControlGroup").trim_end_matches('/').to_owned();
        let cgroup = Cgroup::at(&format!("{root}{}/{}", slice_path(found.get("Slice")), found.get("Id")))?;
        let remains = found.get("Type") == "oneshot" && found.get("RemainAfterExit") == "yes";
        Ok(Unit { name: found.get("Id").into(), cgroup, remains })
    }

    fn drop_in_path(&self) -> PathBuf {
        Path::new(RUNTIME_UNITS).join(format!("{}.d/{DROP_IN}", self.name))
    }

    /// Adds Pulsar's settings. `keeper` is the keeper's own unit.
    pub(super) fn prepare(&self, keeper: Option<&str>, env: &BTreeMap<String, String>) -> io::Result<()> {
        let path = self.drop_in_path();
        path.parent().map(std::fs::create_dir_all).transpose()?;
        std::fs::write(&path, drop_in(keeper, env))?;
        // systemd forgets a unit that nothing uses, and then needs no reload.
        let loaded = Properties::of(&self.name, "NeedDaemonReload,DropInPaths")?;
        if loaded.get("NeedDaemonReload") == "yes" || !loaded.has_keeper() {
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
        command.args(["--quiet", "--follow", "--no-tail", "--output=cat", &since, &format!("--unit={}", self.name)]);
        command
    }

    pub(super) fn activity(&self) -> io::Result<Activity> {
        let found = Properties::of(&self.name, "ActiveState,Result,Job")?;
        Ok(match found.get("ActiveState") {
            "active" | "reloading" | "refreshing" => Activity::Active,
            _ if found.get("Result") == "success" && !found.get("Job").is_empty() => Activity::Restarting,
            _ => Activity::Ended(found.get("Result").into()),
        })
    }

    pub(super) fn stop(&self) {
        let _ = systemctl(&["stop", "--no-block", "--", &self.name]);
    }

    pub(super) fn strike(&self) {
        if !self.remains {
            let _ = self.cgroup.freeze(true);
            self.cgroup.kill();
        }
    }

    /// Returns whether the unit has ended, and then removes Pulsar's settings.
    pub(super) fn finish(&self) -> bool {
        let is_idle =
            |found: Properties| matches!(found.get("ActiveState"), "inactive" | "failed") && found.get("Job").is_empty();
        if !self.cgroup.is_empty() || !Properties::of(&self.name, "ActiveState,Job").is_ok_and(is_idle) {
            return false;
        }
        let (path, _) = (self.drop_in_path(), self.cgroup.freeze(false));
        let _ = std::fs::remove_file(&path).and_then(|()| std::fs::remove_dir(path.with_file_name("")));
        let _ = systemctl(&["reset-failed", "--", &self.name]);
        true
    }

    /// Takes one step towards the unit's end by force. Returns whether it has ended.
    pub(super) fn clear(&self) -> bool {
        self.strike();
        if self.finish() {
            return true;
        }
        // A stop thaws the group. So it only ends what a kill cannot: a start that still waits, or a unit without processes.
        let has_no_process = |found: Properties| found.get("ActiveState") == "inactive" || found.get("SubState") == "exited";
        if self.remains || self.cgroup.is_empty() && Properties::of(&self.name, "ActiveState,SubState").is_ok_and(has_no_process)
        {
            let _ = self.cgroup.freeze(false);
            self.stop();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rules_of_systemd() {
        assert_eq!(mount_unit("/mnt/my-data.1/a b"), "mnt-my\\x2ddata.1-a\\x20b.mount");
        assert_eq!(["-.slice", "system-pg.slice"].map(slice_path), ["", "/system.slice/system-pg.slice"]);
    }

    #[test]
    fn variables_stay_text_in_a_unit() {
        let text = drop_in(None, &[("A".into(), "1\"\nExecStart=%h\\".into())].into());
        assert_eq!(text.lines().last(), Some(r#"Environment="A=1\x22\x0aExecStart\x3d%%h\x5c""#));
    }
}
