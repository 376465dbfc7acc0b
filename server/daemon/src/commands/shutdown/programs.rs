//! Keeps the mounts while systemd stops this machine's programs, which may save their state then.
//!
//! Nothing orders most units before the daemon's stop, so systemd stops them at the same time. A
//! search for open files would miss a program that opens its file only at `SIGTERM`.
//!
//! Invariant: the daemon waits only for stops that are running. One that is ordered after its own
//! stop is not, so the two never wait for each other.

use super::{ENDING_TIME_MAX, EXCHANGE_PAUSE, LEASELESS_TIME_MAX, is_machine_going_down};
use crate::commands::Commands;
use crate::units::unit_of;
use reports::events::Kind;
use services::shell::{ask_systemd, is_unanswered};
use std::io;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// A single look could fall between the end of one stop and the start of the next.
const IDLE_LOOKS_MIN: u32 = 2;
/// Begins the unit of a daemon. Two on one machine must not wait for each other.
const DAEMON_PREFIX: &str = "pulsard";

impl Commands {
    /// Returns when systemd has stopped all that it can stop before this daemon. Returns at once
    /// unless the machine shuts down.
    pub(crate) async fn outlast_programs(&self) {
        if !self.mounts.may_have_programs() || !is_machine_going_down().await {
            return;
        }

        // The shutdown may also take away a tunnel or a remote disk, so flush what is there now.
        let flush = async {
            self.node.mounts.write_back().await;
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = self.until_units_have_stopped() => result,
            never = flush => never,
        };

        *self.shutdown.wait.lock() = None;
        if let Err(error) = result {
            let text = format!("pulsard ends its mounts, and programs may still use them: {error}");
            self.node.events().warn(Kind::Daemon, text);
        }
    }

    async fn until_units_have_stopped(&self) -> io::Result<()> {
        let cluster = self.node.cluster();
        let mut idle_looks = 0;
        while self.shutdown.elapsed() < ENDING_TIME_MAX {
            // A program that waits for a cluster which is gone needs an error to end.
            let is_cut_off = cluster.waited_since(cluster.lease_until()) >= LEASELESS_TIME_MAX;
            if is_cut_off || !self.mounts.may_have_programs() {
                return Ok(());
            }

            let units = spawn_blocking(stopping_units).await?;
            if is_unanswered(&units) {
                continue;
            }
            let units = units?;
            if units.is_empty() {
                idle_looks += 1;
            } else {
                idle_looks = 0;
                let units = units.join(", ");
                self.tell_of_wait(format!("keeping its mounts while systemd stops {units}"));
            }

            if idle_looks == IDLE_LOOKS_MIN {
                return Ok(());
            }
            sleep(EXCHANGE_PAUSE).await;
        }
        Err(io::Error::other("systemd is about to cut the power"))
    }
}

/// The units that systemd is stopping now, except those of daemons.
fn stopping_units() -> io::Result<Vec<String>> {
    let groups = std::fs::read_to_string("/proc/self/cgroup")?;
    let paths = groups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    let own_units = Vec::from_iter(paths.filter_map(unit_of));

    let mut units = Vec::new();
    for job in ask_systemd(&["list-jobs", "--no-legend", "--full"])?.lines() {
        if let [_, unit, "stop", "running"] = Vec::from_iter(job.split_whitespace())[..]
            && !own_units.contains(&unit)
            && !unit.starts_with(DAEMON_PREFIX)
        {
            units.push(unit.to_owned());
        }
    }
    units.sort();
    Ok(units)
}
