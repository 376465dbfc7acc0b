//! Says which units the daemon never restarts, whatever the settings say.

use crate::settings::matches_unit;
use services::shell::Properties;

/// The properties of a unit that these rules and the restarts need.
pub(super) const PROPERTIES: &str = "Names,ActiveState,Job,InvocationID,\
     InactiveExitTimestampMonotonic,ControlGroup,BoundBy,\
     DropInPaths,Transient,Type,TriggeredBy,KillMode,Delegate,StandardInput,CanStart,FailureAction";

/// These run the logins and the jobs of users, or the machine itself.
const VITAL: [&str; 17] = [
    "ssh",
    "sshd",
    "ssh*@*",
    "dropbear",
    "*cron",
    "crond",
    "cronie",
    "atd",
    "*getty",
    "*getty@*",
    "user@*",
    "display-manager",
    "rc-local",
    "dbus",
    "systemd-*",
    "pulsard",
    "pulsar-*",
];

/// Why a kill or a start of this unit could do harm.
pub(super) fn objection(unit: &Properties) -> Option<&'static str> {
    let is_vital = unit.get("Names").split(' ').any(|name| {
        VITAL
            .iter()
            .any(|vital| matches_unit(vital, name.trim_matches('"')))
    });
    let has_user = ["tty", "socket"]
        .iter()
        .any(|input| unit.get("StandardInput").starts_with(input));
    let is_job = unit.get("Type") == "oneshot"
        || unit.get("TriggeredBy").contains(".timer")
        || unit.get("Transient") == "yes";
    let has_guests =
        unit.get("Delegate") == "yes" || matches!(unit.get("KillMode"), "process" | "none");
    let objections = [
        (unit.has_supervisor(), "'pulsar ha' manages it"),
        (
            is_vital || has_user,
            "it serves logins, the jobs of users, or the machine itself",
        ),
        (
            has_guests,
            "it may contain other programs than its own (Delegate= or KillMode=)",
        ),
        (is_job, "it is a single job, which may not run twice"),
        (
            unit.get("CanStart") != "yes",
            "systemd would refuse to start it",
        ),
        (
            unit.get("FailureAction") != "none",
            "its failure would end the machine (FailureAction=)",
        ),
    ];

    objections
        .into_iter()
        .find_map(|(applies, why)| applies.then_some(why))
}

/// An ordinary service, with some properties in front of the usual ones.
#[cfg(test)]
pub(super) fn service(first: &str) -> Properties {
    Properties(format!(
        "{first}\nNames=db.service\nType=forking\nKillMode=mixed\nCanStart=yes\n\
         FailureAction=none\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ordinary_services_may_restart() {
        assert_eq!(
            objection(&service("TriggeredBy=db.socket\nStandardInput=null")),
            None
        );

        let vital = [
            "ssh",
            "sshd@1-a",
            "cron",
            "getty@tty1",
            "serial-getty@ttyS0",
            "user@1000",
            "pulsard",
            "systemd-logind",
        ];

        let others = [
            "Names=gdm.service display-manager.service",
            "DropInPaths=/run/systemd/system/db.service.d/zz-pulsar.conf",
            "StandardInput=tty-force",
            "KillMode=process",
            "Delegate=yes",
            "Type=oneshot",
            "TriggeredBy=db.timer",
            "Transient=yes",
            "CanStart=no",
            "FailureAction=reboot",
        ];

        for property in vital
            .map(|name| format!("Names={name}.service"))
            .into_iter()
            .chain(others.map(String::from))
        {
            assert!(objection(&service(&property)).is_some(), "{property}");
        }
    }
}
