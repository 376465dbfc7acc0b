//! How a supervisor starts a shim in place of a service's program, and what it tells the shim.

use super::launch::{OWN_PROGRAM, Plan};
use super::packet_rules::Rules;
use super::traces::Supervisors;
use crate::catalog::Edition;
use crate::name::Name;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The first argument of this program.
pub(crate) const NAME: &str = "pulsar-cell";
/// The variable that holds the plan.
pub(crate) const PLAN: &str = "PULSAR_PLAN";

/// The work of a shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    /// It checkpoints its program at this interval, and before each packet that these rules hold.
    Keep(Address, Option<Duration>, Option<Rules>),
    /// It runs a member of a troupe.
    Member(Address),
    /// It tries CRIU.
    Trial,
}

/// Where the daemon finds a shim, and the run that the shim belongs to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Address {
    #[serde(rename = "keepers")]
    pub supervisors: Supervisors,
    pub name: Name,
    pub born: Edition,
}

pub(crate) fn plan() -> io::Result<Plan> {
    Ok(serde_json::from_str(
        &std::env::var(PLAN).map_err(io::Error::other)?,
    )?)
}

/// Runs this program in another role, with a plan.
pub(crate) fn command(role: &str, plan: &Plan) -> io::Result<Command> {
    let mut command = Command::new(OWN_PROGRAM);
    command
        .arg0(role)
        .arg(role)
        .env(PLAN, serde_json::to_string(plan)?)
        .stdin(Stdio::null());
    Ok(command)
}
