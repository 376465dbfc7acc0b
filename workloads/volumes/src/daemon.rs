//! The requests of this crate to the node's daemon. The caller can repeat each request.

use crate::Result;
use linux::Device;
use linux::mounts::Mounted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// With whom a tenant shares a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// With all nodes.
    Shared,
    /// With the other users of its node.
    Exclusive,
    /// With nobody.
    Sole,
}

/// The right of one user on one node to use a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenancy {
    /// The directory's inode number.
    pub dir: u64,
    /// The node's name.
    pub node: String,
    /// Whether that is this node.
    pub is_here: bool,
    /// Whether that node is up.
    pub is_up: bool,
    /// The text that the tenant has given.
    pub user: String,
    /// With whom it shares the directory.
    pub access: Access,
    /// False if another node has taken the directory, and this one's fence stands.
    pub is_held: bool,
}

/// The answer to a request for a tenancy.
#[derive(Clone, Debug, Default)]
pub struct Grant {
    /// The tenants that have prevented the tenancy. If there are none, the user has it.
    pub in_the_way: Vec<Tenancy>,
    /// Whether this node's changes still fail there, because one of its users has lost a tenancy.
    pub is_fenced: bool,
}

/// The account of a directory.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    /// The directory's inode number.
    pub dir: u64,
    /// Its path from the root, with the first slash.
    pub path: String,
    /// The space of its files.
    pub used_bytes: u64,
    /// The limit on that space.
    pub size_bytes: Option<u64>,
}

/// The space of a file system, as `df` shows it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// Its size.
    pub size_bytes: u64,
    /// Its free space, with that on nodes that are down.
    pub free_bytes: u64,
    /// Whether a part of it has not answered. The free space of that part may be missing.
    pub is_partial: bool,
    /// Whether programs can only read it.
    pub is_read_only: bool,
}

/// A snapshot of a file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The `NAME` in `.snapshots/NAME`.
    pub name: String,
    /// Its time, in seconds since 1970.
    pub taken_s: u64,
    /// The tags of its holds.
    pub holds: Vec<String>,
    /// The directories that it covers, with their first slash. A whole snapshot has none.
    pub paths: Vec<String>,
}

impl Snapshot {
    /// Whether it has a directory with all below it. The path begins at the file system's root.
    pub fn covers(&self, dir: &Path) -> bool {
        let dir = Path::new("/").join(dir);
        self.paths.is_empty() || self.paths.iter().any(|own| dir.starts_with(own))
    }
}

/// A file system whose volumes have come from another site. It is never [`crate::FS_NAME`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Its name.
    pub fs: String,
    /// Whether programs can change it.
    pub is_promoted: bool,
    /// The names of its volumes.
    pub names: Vec<String>,
}

/// A program that a mount refuses after a loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Blocked {
    /// A process that still runs.
    Process {
        /// Its id.
        pid: u32,
        /// Whether the refusals end when it closes the locked file.
        has_only_lost_lock: bool,
    },
    /// A control group that has got a refusal.
    Group {
        /// The path of the group in the hierarchy.
        path: String,
        /// The time since the refusal.
        age: Duration,
    },
}

/// The programs, tenancies and mounts that no longer work on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Broken {
    /// The blocked programs, each with the name of the file system.
    pub blocked: Vec<(String, Blocked)>,
    /// The users whose tenancies are not held, each with the name of the file system.
    pub fenced: Vec<(String, String)>,
    /// The mounts that the daemon serves, each with the name of the file system.
    pub live: Vec<(String, Device)>,
    /// Those that have returned from a stop, each with that time since the boot.
    pub resumed: Vec<(Device, Duration)>,
    /// Whether the daemon has yet to bring some of its mounts back.
    pub is_restoring: bool,
}

/// The state of one part of the driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartReport {
    /// Why it does not work.
    pub trouble: Option<String>,
    /// Whether this machine lacks the product.
    pub is_idle: bool,
    /// Whether it has binds.
    pub is_used: bool,
}

/// The state of this node's driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Each part, by its name.
    pub parts: BTreeMap<String, PartReport>,
    /// The volumes whose containers get errors.
    pub broken: Vec<Trouble>,
}

/// Something that the driver cannot mend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Trouble {
    /// A sentence that describes it.
    pub text: String,
    /// The volume, unless all are concerned.
    pub volume: Option<String>,
}

/// The daemon of this node.
pub trait Daemon: Send + Sync {
    /// A mount of a whole file system that this daemon serves. It mounts one only if there is none.
    ///
    /// # Errors
    /// [`crate::Kind::NotFound`] if the file system does not exist.
    fn mount(&self, fs: &str) -> Result<Mounted>;
    /// Creates [`crate::FS_NAME`], unless it exists.
    fn make_filesystem(&self) -> Result<()>;
    /// The present and former replicas that have volumes. This mounts none.
    fn replicas(&self) -> Result<Vec<Replica>>;
    /// Makes the changes of this node durable.
    fn flush(&self) -> Result<()>;
    /// Gives a directory a quota, or changes its limit.
    fn limit(&self, fs: &str, dir: u64, size_bytes: Option<u64>) -> Result<()>;
    /// The account of one directory, or of all that have a quota.
    fn usage(&self, fs: &str, dir: Option<u64>) -> Result<Vec<Usage>>;
    /// The space of a whole file system.
    fn space(&self, fs: &str) -> Result<Space>;
    /// Reads a size such as `10G`, in the way of all commands.
    fn parse_size(&self, text: &str) -> Result<u64>;

    /// Asks for a tenancy of a directory that has a quota. With `pid`, it also ends with that
    /// process.
    fn take(
        &self,
        fs: &str,
        dir: u64,
        user: &str,
        access: Access,
        pid: Option<u32>,
    ) -> Result<Grant>;
    /// Takes a tenancy of no directory, which ends with this process.
    fn announce(&self, fs: &str, user: &str) -> Result<()>;
    /// Lifts the fence of a user who has lost a tenancy, and has taken it again.
    fn lift(&self, fs: &str, dir: u64, user: &str) -> Result<()>;
    /// Ends the tenancies of a user on this node.
    fn release(&self, fs: &str, user: &str) -> Result<()>;
    /// The tenancies of all nodes.
    fn tenancies(&self, fs: &str) -> Result<Vec<Tenancy>>;
    /// Finds the programs, tenancies and mounts that no longer work on this node.
    fn broken(&self) -> Result<Broken>;
    /// The names of the nodes that the majority has declared down.
    fn nodes_down(&self) -> Result<Vec<String>>;

    /// The snapshots of a file system, oldest first.
    fn snapshots(&self, fs: &str) -> Result<Vec<Snapshot>>;
    /// Takes a snapshot, unless it exists. It covers only the directory `only`, if that can have a
    /// snapshot of its own, and otherwise the whole file system.
    fn take_snapshot(&self, fs: &str, name: &str, only: Option<&Path>) -> Result<()>;
    /// The space that the snapshots of single directories hold, by their paths.
    fn held_bytes(&self, fs: &str) -> Result<BTreeMap<String, u64>>;
    /// Deletes a snapshot, if it exists.
    fn delete_snapshot(&self, fs: &str, name: &str) -> Result<()>;
    /// Begins or ends the hold of a snapshot.
    fn hold_snapshot(&self, fs: &str, name: &str, tag: &str, holds: bool) -> Result<()>;
    /// Keeps the schedule and the expiry from deleting a snapshot during some work. The hold also
    /// ends with this process.
    fn while_holding(&self, fs: &str, name: &str, work: &dyn Fn() -> Result<()>) -> Result<()>;

    /// The date of the cluster in seconds since 1970. It follows the clocks of most nodes.
    fn date_s(&self) -> Result<u64>;
    /// The time for which the cluster has run since it first heard of each removed volume. The
    /// caller names all of a file system, each by a number of its own.
    fn time_removed(&self, fs: &str, keys: &[u64]) -> Result<Vec<Duration>>;

    /// The settings that all nodes share. Only root can read them.
    fn settings(&self) -> Result<BTreeMap<String, String>>;
    /// One of them.
    fn setting(&self, key: &str) -> Result<Option<String>> {
        Ok(self.settings()?.remove(key))
    }
    /// Changes or removes one.
    fn set_setting(&self, key: &str, value: Option<&str>) -> Result<()>;
    /// Adds a line to the node's events.
    fn event(&self, is_bad: bool, text: &str);
    /// Reports the driver's state, and so tells the daemon that the driver runs.
    fn report(&self, report: &Report);
}
