//! Ends the containers that use volumes, while the volumes still work.
//!
//! The stop of a kubelet ends no container. systemd would signal them only after all units have
//! stopped, so a database could no longer save.
//!
//! Invariant: this touches no mount and asks no daemon, so it also ends without a majority.

use crate::binds::Client;
use crate::heal::containers::{self, Container};
use crate::{Result, Volumes, clock};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Kubernetes gives a pod this time by default. `TimeoutStopSec` of the unit exceeds twice this.
const GRACE: Duration = Duration::from_secs(30);
/// How often the shutdown checks whether the containers have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Volumes {
    /// Stops each container that has a volume of this node. Returns the ids of those that have
    /// needed SIGKILL.
    pub fn stop_containers(&self) -> Result<Vec<String>> {
        let mut records = self.records()?;
        records.retain(|record| record.client != Client::Mount);
        let mut running = containers::find(&records)?;
        running.retain(|container| records.iter().any(|record| container.uses(record)));

        // A server stops its workers in its own order.
        for container in &running {
            containers::signal(container.main_processes(), Signal::SIGTERM);
        }
        wait_for(&mut running);

        // A shell passes no signal on to the server that it has started.
        for container in &running {
            let main = container.main_processes();
            let children = container.left().filter(|pid| !main.contains(pid));
            containers::signal(children, Signal::SIGTERM);
        }
        wait_for(&mut running);

        containers::end(&running);
        Ok(running.into_iter().map(|container| container.id).collect())
    }
}

/// Leaves only the containers that outlast [`GRACE`].
fn wait_for(running: &mut Vec<Container>) {
    let deadline = clock::now() + GRACE;
    while !running.is_empty() && clock::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
        running.retain(|container| !container.is_gone());
    }
}
