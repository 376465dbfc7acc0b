//! The mounts that this daemon serves. When it starts, it continues those that the last daemon
//! left.
//!
//! Invariant: the daemon never unmounts. However it exits, its mounts stay. Otherwise programs
//! would write into the directories below. Users unmount, with `umount` or [`take_away`].
//!
//! | how the daemon ended | what survives | who continues |
//! |---|---|---|
//! | a planned restart | the connection, open files, all changes | `keep::restart` |
//! | a crash | the connection, open files, durable changes | `keep::crash` |
//! | a crash, before Linux 6.9 or past `hold_s` | the connection, durable changes | `keep::crash` |
//! | a stop (`keep::stop`) | the connection, the changes that it has flushed | `keep::crash` |
//! | together with its descriptor keepers | a dead mount, the notes of its losses | `restore` |
//! | with its machine | no mount | fstab |
//!
//! Between two daemons, a descriptor keeper (`keep::fd_keeper`) holds the connection. The next
//! daemon replaces a mount only if that connection has ended. `serve` runs the live mounts, and
//! `report` describes them. The mounts of file servers are the daemon's own, so the invariant does
//! not cover them (`borders`).

mod borders;
pub mod keep;
pub mod mount_points;
mod record;
pub(crate) mod report;
pub mod restore;
pub mod serve;
mod source;
pub mod table;
pub mod utab;

pub(super) use keep::crash::Held;
pub(super) use record::Record;
pub use record::{are_left, recorded, take_away};
pub(crate) use report::blocklist::MountBlocklist;
pub use source::Source;

use crate::process::Process;
use crate::settings::{LOCKS_PER_USER, Settings};
use crate::small_files::{SmallFile, SmallFiles};
use crate::volumes::Driver;
use cluster::{FsId, VecMap};
use consensus::shell::identity::Identity;
use fuse::Server;
use keep::fd_keeper::FdKeepers;
use keep::state_files::StateFiles;
use node::Node;
use parking_lot::Mutex;
use record::Remembered;
use reports::events::EventLog;
use reports::status::{MountEvents, MountInfo};
use serve::Served;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

/// The mounts of this daemon.
pub struct Mounts {
    node: Arc<Node>,
    pub(super) fd_keepers: FdKeepers,
    pub(super) state_files: StateFiles,
    locks_per_user: usize,
    supervisors: services::shell::Supervisors,
    /// The services begin after the mounts.
    pub(crate) services: Arc<OnceLock<Weak<services::Services>>>,
    driver: Driver,
    file: PathBuf,
    /// A copy of `file` that does not depend on the system disk.
    spare_file: PathBuf,
    small_files: Arc<SmallFiles>,
    /// Held while the daemon cleans up after unmounts.
    following: Mutex<()>,
    state: Mutex<State>,
    holds: Arc<tokio::sync::Mutex<BTreeMap<u64, keep::holds::Hold>>>,
    servers: tokio::sync::Mutex<VecMap<FsId, Arc<Server>>>,
    pub(crate) blocklist: Arc<MountBlocklist>,
    /// The directory with the mounts of file servers. Whoever changes them holds its lock.
    borders: tokio::sync::Mutex<PathBuf>,
    detached: Mutex<report::writable::Detached>,
}

#[derive(Default)]
struct State {
    next: u64,
    live: BTreeMap<u64, (Remembered, Arc<Served>)>,
    /// The other mounts of the connections in `live` and `missing`.
    further: Vec<serve::further::Further>,
    /// Mounts that the daemon has yet to restore.
    missing: Vec<Remembered>,
    /// The directories of those for which a task keeps trying.
    retried: BTreeSet<PathBuf>,
    unmounted: Vec<restore::uncovered::Unmounted>,
    /// The mounts that have had mounts inside (`binds::nested`).
    nested: BTreeSet<u32>,
    /// The replaced mounts that still have binds, each with their descriptions.
    dead: Vec<(linux::mounts::Mounted, Vec<String>)>,
    /// The descriptor keepers of the previous daemon whose mounts this one has yet to serve.
    awaited: Vec<Process>,
    has_resumed: tokio::sync::watch::Sender<bool>,
    /// Whether the daemon has tried to take over or replace each mount of its predecessor.
    has_restored: bool,
    /// The number of aborted mounts that the daemon has yet to restore, and of all earlier ones.
    aborts_pending: usize,
    aborts_handled: u64,
    handover_failures: Vec<String>,
    /// Whether the previous daemon has left live mounts, and each of them has a descriptor keeper.
    came_with_fd_keepers: bool,
    stopping: bool,
}

impl State {
    /// Describes the binds of earlier mounts on a directory that still return errors.
    fn dead_binds(&self, dir: &std::path::Path) -> Vec<String> {
        let here = self.dead.iter().filter(|(dead, _)| dead.dir == dir);
        here.flat_map(|(_, binds)| binds.clone()).collect()
    }
}

impl Mounts {
    /// Starts without mounts. The record is kept in the state directory.
    pub(crate) fn new(
        node: Arc<Node>,
        settings: &Settings,
        identity: &Identity,
        fd_keepers: FdKeepers,
        small_files: Arc<SmallFiles>,
    ) -> Arc<Mounts> {
        let file = record::file(&settings.state_dir);
        let spare_file = record::spare_file(&settings.spare_dir(), identity);
        let record = SmallFile::with_copy(file.clone(), spare_file.clone());
        small_files.add(node::Save::Mounts, record);

        let blocklist = Arc::new(MountBlocklist::default());
        node.damage
            .set_blocklist(Arc::<MountBlocklist>::downgrade(&blocklist));
        node.spawn(blocklist.clone().follow());
        Arc::new(Mounts {
            node,
            fd_keepers,
            state_files: StateFiles::of(settings),
            locks_per_user: settings.locks_per_user.map_or(LOCKS_PER_USER, u32::from) as usize,
            supervisors: services::shell::Supervisors::beside(&settings.control),
            services: Arc::default(),
            driver: Driver::of(settings),
            file,
            spare_file,
            small_files,
            following: Mutex::new(()),
            state: Mutex::default(),
            holds: Arc::default(),
            servers: tokio::sync::Mutex::default(),
            blocklist,
            borders: settings.spare_dir().join("borders").into(),
            detached: Mutex::default(),
        })
    }

    fn events(&self) -> &EventLog {
        self.node.events()
    }

    /// Whether programs may use a mount, perhaps one that the previous daemon has left.
    pub(crate) fn may_have_programs(&self) -> bool {
        let state = self.state.lock();
        !state.has_restored || !state.live.is_empty()
    }

    /// Whether it serves a mount, perhaps only that of a file server.
    pub(crate) fn serves_any(&self) -> bool {
        !self.state.lock().live.is_empty()
    }

    /// The mounts that are served, without those of file servers.
    pub fn list(&self) -> Vec<MountInfo> {
        self.forget_unmounted();
        let state = self.state.lock();
        let describe = |(mount, served): (&Remembered, &Served)| MountInfo {
            fs: mount.fs.clone(),
            dir: mount.dir.display().to_string(),
            is_outdated: false,
            is_dirsync: served.is_dirsync(),
            hides_files_in: Vec::new(),
            dead_binds: state.dead_binds(&mount.dir),
            volumes_by_path: Vec::new(),
            directory_mounts: Vec::new(),
            events: served.events().map(|report| MountEvents {
                gaps: report.gaps,
                last_gap_at: report.last_gap_at,
                last_late_at: report.last_late_at,
                obstacle: report.obstacle,
            }),
        };
        state.listed().into_iter().map(describe).collect()
    }
}
