//! The troubles of the year, each with the alerts that it may cause.

use super::alerts::Trouble;
use super::clients::DATABASE;
use super::machines::{self, CRAMPED_NODE};
use super::sectors::Retry;
use super::{NODES, PATIENCE, Year, now_s};
use crate::disks::healing::has_problem;
use crate::failures::system_disks::PREAMBLE;
use clap::ValueEnum;
use harness::cluster::sh;
use std::sync::atomic::Ordering;

/// Noon of 1 January 2000, in seconds since 1970.
const YEAR_2000_S: i64 = 946_728_000;
/// This node follows the schedule and sends to the second site, so its clock matters most.
const NODE_WITHOUT_BATTERY: usize = 1;
const LOST_NODE: usize = 5;

/// A runaway program takes all space. It keeps taking what others free, until `enough` exists.
const FILL: &str = "
mkdir n1/runaway; part=0
for size in 512M 32M; do while fallocate -l $size n1/runaway/$((part += 1)); do :; done; done
(until [ -e enough ]; do head -c 32M /dev/zero >>n1/runaway/log || sleep 1; done; rm enough) >/dev/null 2>&1 &
";
const EMPTY: &str = "touch enough; while [ -e enough ]; do sleep 0.2; done; rm -r n1/runaway";

/// The phases, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Phase {
    FullFileSystem,
    FullSystemDisk,
    BadSectors,
    VanishedDisk,
    DeadDisk,
    LostNode,
    Reboots,
}

impl Phase {
    pub(super) fn name(self) -> String {
        let value = self.to_possible_value().expect("no phase is hidden");
        value.get_name().to_owned()
    }
}

impl Year {
    pub(super) fn play(&self, phase: Phase) {
        match phase {
            Phase::FullFileSystem => self.fill_file_system(),
            Phase::FullSystemDisk => self.fill_system_disk(),
            Phase::BadSectors => self.spoil_sectors(),
            Phase::VanishedDisk => self.lose_disk(3, "vanish"),
            Phase::DeadDisk => self.lose_disk(4, "die"),
            Phase::LostNode => self.lose_node(),
            Phase::Reboots => self.reboot_all(),
        }
    }

    fn allow(&self, code: &'static str, subject: &str) {
        self.inbox.lock().allow(Trouble::new(code, subject));
    }

    fn wait_for_end_of(&self, code: &str) {
        let what = format!("no {code}");
        self.cluster
            .wait_status(1, &what, PATIENCE, |status| !has_problem(status, code));
    }

    fn fill_file_system(&self) {
        for node in NODES {
            self.load.excuse(node);
        }
        self.allow("fs_filling", "dev");
        self.allow("snapshots_paused", "dev");
        let lack = Trouble::new("heal_lacks_space", "");
        self.inbox.lock().allow(lack.clone());
        // PostgreSQL exits if it cannot extend its log.
        self.allow("service_failing", DATABASE);
        self.cause(&Trouble::new("fs_full", "dev"), || {
            sh(self.cluster.dir(), FILL);
        });

        sh(self.cluster.dir(), EMPTY);
        self.wait_for_end_of("fs_full");
        self.settle();
        // Beside an absent disk, this alert could not end.
        self.await_that("the space has returned to the pool", || {
            !self.inbox.lock().is_open(&lack)
        });
    }

    /// No program may notice this.
    fn fill_system_disk(&self) {
        let system = self.machines.system_disk();
        let node = format!("n{CRAMPED_NODE}");
        self.allow("system_disk_low", &node);
        self.cause(&Trouble::new("cannot_save", &node), || {
            sh(&system, &format!("{PREAMBLE} state=.; fill"));
        });

        sh(&system, "rm junk*");
        self.wait_for_end_of("cannot_save");
    }

    fn spoil_sectors(&self) {
        self.spoil_running(3, Retry::Quick);
        self.spoil_running(4, Retry::Slow);

        // A drive that holds up all programs for half a minute deserves a look.
        self.allow("stalled", "on node");
        self.allow("disk_silent", "d5");
        self.spoil_running(5, Retry::Endless);
    }

    fn lose_disk(&self, node: usize, order: &str) {
        let trouble = Trouble::new("disk_faulted", &format!("disk d{node}"));
        self.disks.lock().remove(&node);
        self.cause_for_good(&trouble, || self.machines.disk(node).order(order));
    }

    fn lose_node(&self) {
        let trouble = Trouble::new("node_down", &format!("node n{LOST_NODE}"));
        self.nodes.lock().remove(&LOST_NODE);
        self.disks.lock().remove(&LOST_NODE);
        self.cause_for_good(&trouble, || {
            self.load.excuse(LOST_NODE);
            self.cluster.kill(&[LOST_NODE]);
            self.load.set_away(LOST_NODE, true);
        });
    }

    /// The wrong clock comes first, so that it is there during the other reboots.
    fn reboot_all(&self) {
        self.has_rebooted.store(true, Ordering::SeqCst);
        let nodes = self.nodes.lock().clone();
        for (node, retry) in nodes.into_iter().zip([Retry::Quick, Retry::Slow].repeat(3)) {
            self.reboot(node, retry);
        }

        let note = format!("the clock of n{NODE_WITHOUT_BATTERY} is");
        self.cluster.wait_status(2, &note, PATIENCE, |status| {
            status["notes"].to_string().contains(&note)
        });
    }

    /// Only a start reads most areas of a disk, so sectors go bad while the machine is off.
    fn reboot(&self, node: usize, retry: Retry) {
        self.load.set_away(node, true);
        let has_disk = self.disks.lock().contains(&node);
        let mut damage = has_disk.then(|| self.aim_at(node, retry));
        self.settle();
        self.wait_healed();

        self.journal.say(&format!("n{node} reboots"));
        machines::shut_down(&self.cluster, node);
        if let Some(damage) = &mut damage {
            self.spoil(damage);
        }
        let ahead_s = (node == NODE_WITHOUT_BATTERY).then(|| YEAR_2000_S - now_s());
        machines::boot(&self.cluster, &[node], ahead_s);
        self.journal.say(&format!("n{node} is back"));

        self.load.set_away(node, false);
        if let Some(damage) = &damage {
            self.outlive(damage);
        }
    }
}
