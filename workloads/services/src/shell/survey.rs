//! Finds out whether this machine has the users and the units of the services.

use crate::checkpoints::shell as shim;
use crate::machine::{Survey, Trial, UnitFault};
use crate::programs::shell::{systemctl, unit};
use crate::spec::Spec;
use nix::unistd::User;
use std::collections::BTreeSet;

/// Looks at some services. `own` names the units that this node's supervisors run. This blocks.
pub(super) fn survey(
    specs: &[Spec],
    libraries: BTreeSet<String>,
    own: impl Fn() -> Vec<String>,
) -> Survey {
    // A name service that does not answer proves nothing.
    let users = specs
        .iter()
        .map(Spec::user)
        .filter(|user| matches!(User::from_name(user), Ok(None)));
    let units: Vec<&str> = specs
        .iter()
        .filter_map(|spec| spec.unit.as_deref())
        .filter(|_| unit::has_systemd())
        .collect();

    // A supervisor may start or stop a unit meanwhile.
    let before = own();
    let found = unit::faults(&units).unwrap_or_default();
    let after = own();
    let is_stray = |id: &String| !before.contains(id) && !after.contains(id);
    let faults = units.iter().zip(found).filter_map(|(name, (id, fault))| {
        Some((
            (*name).to_owned(),
            fault.filter(|fault| *fault != UnitFault::Active || is_stray(&id))?,
        ))
    });
    let is_shutting_down =
        !specs.is_empty() && unit::has_systemd() && systemctl::is_shutting_down();
    let trial = || {
        shim::criu_verdict().map_or(Trial::Running, |verdict| {
            verdict.map_or_else(Trial::Failed, |()| Trial::Passed)
        })
    };
    let criu = specs
        .iter()
        .any(|spec| spec.is_kept() || spec.troupe.is_some())
        .then(trial);
    let libraries = libraries
        .into_iter()
        .map(|path| (path.clone(), shim::fingerprint(&path)))
        .collect();

    Survey {
        criu,
        libraries,
        missing_users: users.map(str::to_owned).collect(),
        units: faults.collect(),
        is_shutting_down,
        ..Survey::default()
    }
}
