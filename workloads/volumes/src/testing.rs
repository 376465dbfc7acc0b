//! A cluster for the tests. Each file system is a temporary directory, a snapshot is a copy, and
//! the rest is in memory.

use crate::{
    Access, Broken, Daemon, Error, FS_NAME, Grant, Kind, Replica, Report, Result, Site, Snapshot,
    Space, Tenancy, Usage, Volumes,
};
use linux::Device;
use linux::mounts::Mounted;
use parking_lot::{Mutex, MutexGuard};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

/// Held while a test starts a program. Until its `exec`, the child shares the open files of all
/// other tests, and so keeps their locks alive.
static SPAWNING: Mutex<()> = Mutex::new(());

thread_local! {
    /// The steps that this thread makes before it crashes.
    static STEPS_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
    /// Runs instead of that crash.
    static EVENT: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
    /// Whether each rename fails, as on a full file system with snapshots.
    pub(crate) static IS_FULL: Cell<bool> = const { Cell::new(false) };
}

struct Crash;

/// A place at which [`crash_after`] can end the work.
pub(crate) fn step() {
    match STEPS_LEFT.take() {
        Some(0) => EVENT
            .take()
            .unwrap_or_else(|| resume_unwind(Box::new(Crash)))(),
        left => STEPS_LEFT.set(left.map(|left| left - 1)),
    }
}

/// Starts a program, without prolonging the locks of work that [`crash_after`] ends.
pub(crate) fn spawn(command: &mut Command) -> Child {
    let _alone = SPAWNING.lock();
    command.spawn().unwrap()
}

/// Ends some work before a change of a file or a request to the daemon. Returns false if it has
/// fewer steps.
pub(crate) fn crash_after(steps: u32, work: impl FnOnce()) -> bool {
    STEPS_LEFT.set(Some(steps));
    let result = catch_unwind(AssertUnwindSafe(work));
    STEPS_LEFT.set(None);
    // The locks of a crashed process are free.
    drop(SPAWNING.lock());
    match result {
        Err(panic) if !panic.is::<Crash>() => resume_unwind(panic),
        result => result.is_err(),
    }
}

/// Lets something happen at a step of some work, which then continues.
pub(crate) fn meet_after(steps: u32, event: impl FnOnce() + 'static, work: impl FnOnce()) {
    EVENT.set(Some(Box::new(event)));
    crash_after(steps, work);
    assert!(EVENT.take().is_none(), "the work has fewer steps");
}

/// The state that the daemons share.
#[derive(Default)]
pub(crate) struct State {
    pub is_down: bool,
    /// The number of requests that succeed before a single one fails.
    pub requests_until_failure: Option<u32>,
    /// By file system and inode.
    pub limits: BTreeMap<(String, u64), Option<u64>>,
    /// Each with its file system, and whether it ends with its process.
    pub tenancies: Vec<(String, Tenancy, bool)>,
    /// By file system.
    pub snapshots: BTreeMap<String, Vec<Snapshot>>,
    pub settings: BTreeMap<String, String>,
    pub events: Vec<String>,
    pub nodes_down: Vec<String>,
    pub space: Space,
    /// The space of removed files. Each reading frees one byte of it.
    pub freeing_bytes: u64,
    /// The space that each quota counts.
    pub used_bytes: u64,
    pub replicas: Vec<Replica>,
    /// The seconds by which the date of the cluster is ahead.
    pub date_error_s: i64,
    /// The running time of the removed volumes, by their keys.
    pub timers: BTreeMap<u64, Duration>,
}

#[derive(Clone)]
pub(crate) struct Fake {
    dir: Arc<tempfile::TempDir>,
    state: Arc<Mutex<State>>,
    node: String,
}

impl Fake {
    pub(crate) fn new() -> Fake {
        Fake {
            dir: Arc::new(tempfile::tempdir().unwrap()),
            state: Arc::default(),
            node: String::new(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The root of a file system. It exists once somebody creates this directory.
    pub(crate) fn dir(&self, fs: &str) -> PathBuf {
        self.dir.path().join(fs)
    }

    pub(crate) fn node(&self, name: &str) -> Arc<Volumes> {
        let [run_dir, state_dir] =
            ["", "-state"].map(|kind| self.dir.path().join(format!(".{name}{kind}")));
        std::fs::create_dir_all(&run_dir)
            .and_then(|()| std::fs::create_dir_all(&state_dir))
            .unwrap();

        let settings = state_dir.join("settings");
        let docker_socket = run_dir.join("docker.sock");
        let site = Site {
            node: name.into(),
            run_dir,
            settings,
            docker_socket,
            kubelet_dir: None,
            owns_machine: false,
        };
        Arc::new(Volumes::new(
            Arc::new(Fake {
                node: name.into(),
                ..self.clone()
            }),
            site,
        ))
    }

    fn ask(&self) -> Result<MutexGuard<'_, State>> {
        step();
        let mut state = self.state();
        let left = state.requests_until_failure;
        state.requests_until_failure = left.and_then(|left| left.checked_sub(1));
        if state.is_down || left == Some(0) {
            return Err(Error::new(Kind::Unavailable, "pulsard is not running"));
        }
        Ok(state)
    }

    fn device(&self) -> Device {
        Device::of(self.dir.path().metadata().unwrap().dev())
    }

    fn tenancy(&self, dir: u64, user: &str, access: Access) -> Tenancy {
        Tenancy {
            dir,
            node: self.node.clone(),
            is_here: true,
            is_up: true,
            user: user.into(),
            access,
            is_held: true,
        }
    }

    fn is_own(&self, tenancy: &Tenancy, user: &str) -> bool {
        tenancy.node == self.node && tenancy.user == user
    }
}

impl Daemon for Fake {
    fn mount(&self, fs: &str) -> Result<Mounted> {
        drop(self.ask()?);
        let dir = Some(self.dir(fs)).filter(|dir| dir.exists());
        let dir =
            dir.ok_or_else(|| Error::new(Kind::NotFound, format!("there is no file system {fs}")))?;
        Ok(Mounted {
            device: self.device(),
            dir,
            ..Mounted::parse(b"2 1 0:0 /fake / rw - fuse.pulsarfs fake rw").unwrap()
        })
    }

    fn make_filesystem(&self) -> Result<()> {
        self.ask()
            .map(|_| std::fs::create_dir_all(self.dir(FS_NAME)).unwrap())
    }

    fn replicas(&self) -> Result<Vec<Replica>> {
        Ok(self.ask()?.replicas.clone())
    }

    fn flush(&self) -> Result<()> {
        self.ask().map(drop)
    }

    fn limit(&self, fs: &str, dir: u64, size_bytes: Option<u64>) -> Result<()> {
        self.ask()
            .map(|mut state| _ = state.limits.insert((fs.into(), dir), size_bytes))
    }

    fn usage(&self, fs: &str, dir: Option<u64>) -> Result<Vec<Usage>> {
        let state = self.ask()?;
        let own = state
            .limits
            .iter()
            .filter(|((own, ino), _)| own == fs && dir.is_none_or(|dir| dir == *ino));
        Ok(own
            .map(|((_, dir), size)| Usage {
                dir: *dir,
                size_bytes: *size,
                used_bytes: state.used_bytes,
                ..Usage::default()
            })
            .collect())
    }

    fn space(&self, _: &str) -> Result<Space> {
        let mut state = self.ask()?;
        if state.freeing_bytes > 0 {
            state.freeing_bytes -= 1;
            state.space.free_bytes += 1;
        }
        Ok(state.space)
    }

    fn parse_size(&self, text: &str) -> Result<u64> {
        text.parse()
            .map_err(|_| Error::new(Kind::Invalid, format!("{text:?} is not a size")))
    }

    fn take(
        &self,
        fs: &str,
        dir: u64,
        user: &str,
        access: Access,
        pid: Option<u32>,
    ) -> Result<Grant> {
        if self.usage(fs, Some(dir))?.is_empty() {
            return Err(Error::new(Kind::Failed, "the directory has no quota"));
        }

        let all = Vec::from_iter(
            self.tenancies(fs)?
                .into_iter()
                .filter(|other| other.dir == dir),
        );
        let excludes = |other: &&Tenancy| match access.max(other.access) {
            Access::Shared => false,
            Access::Exclusive => !other.is_here,
            Access::Sole => !self.is_own(other, user),
        };
        let in_the_way = Vec::from_iter(
            all.iter()
                .filter(|other| other.is_held)
                .filter(excludes)
                .cloned(),
        );

        if in_the_way.is_empty() && !all.iter().any(|own| self.is_own(own, user)) {
            self.state().tenancies.push((
                fs.into(),
                self.tenancy(dir, user, access),
                pid.is_some(),
            ));
        }

        Ok(Grant {
            in_the_way,
            is_fenced: all.iter().any(|own| own.is_here && !own.is_held),
        })
    }

    fn announce(&self, fs: &str, user: &str) -> Result<()> {
        self.ask().map(|mut state| {
            state
                .tenancies
                .push((fs.into(), self.tenancy(0, user, Access::Shared), true))
        })
    }

    fn lift(&self, _: &str, _: u64, user: &str) -> Result<()> {
        for (_, own, _) in self
            .ask()?
            .tenancies
            .iter_mut()
            .filter(|(_, own, _)| self.is_own(own, user))
        {
            own.is_held = true;
        }
        Ok(())
    }

    fn release(&self, _: &str, user: &str) -> Result<()> {
        self.ask().map(|mut state| {
            state
                .tenancies
                .retain(|(_, own, _)| !self.is_own(own, user))
        })
    }

    fn tenancies(&self, fs: &str) -> Result<Vec<Tenancy>> {
        let state = self.ask()?;
        let own = state.tenancies.iter().filter(|(own, ..)| own == fs);
        Ok(own
            .map(|(_, tenancy, _)| Tenancy {
                is_here: tenancy.node == self.node,
                ..tenancy.clone()
            })
            .collect())
    }

    fn broken(&self) -> Result<Broken> {
        let lost = self
            .tenancies(FS_NAME)?
            .into_iter()
            .filter(|own| own.is_here && !own.is_held);
        let fenced = lost.map(|own| (FS_NAME.into(), own.user)).collect();
        let live = vec![(FS_NAME.into(), self.device())];
        Ok(Broken {
            fenced,
            live,
            ..Broken::default()
        })
    }

    fn nodes_down(&self) -> Result<Vec<String>> {
        Ok(self.ask()?.nodes_down.clone())
    }

    fn snapshots(&self, fs: &str) -> Result<Vec<Snapshot>> {
        Ok(self.ask()?.snapshots.get(fs).cloned().unwrap_or_default())
    }

    fn held_bytes(&self, _fs: &str) -> Result<BTreeMap<String, u64>> {
        self.ask().map(|_| BTreeMap::new())
    }

    fn take_snapshot(&self, fs: &str, name: &str, only: Option<&std::path::Path>) -> Result<()> {
        let mut state = self.ask()?;
        let all = state.snapshots.entry(fs.into()).or_default();
        if all.iter().all(|own| own.name != name) {
            // Like the daemon, this gives only a volume a snapshot of its own.
            let only = only.filter(|dir| dir.starts_with("volumes") && dir.ends_with("data"));
            let home = only.and_then(|dir| dir.parent()?.to_str());
            let script = r#"mkdir -p ".snapshots/$0" && cp -a --parents $1 ".snapshots/$0""#;
            let mut copy = Command::new("sh");
            copy.args(["-c", script, name, home.unwrap_or("*")]);
            copy.current_dir(self.dir(fs));
            assert!(spawn(&mut copy).wait().unwrap().success());

            all.push(Snapshot {
                name: name.into(),
                taken_s: crate::clock::unix_seconds(),
                holds: Vec::new(),
                paths: Vec::from_iter(only.map(|dir| format!("/{}", dir.display()))),
            });
        }

        Ok(())
    }

    fn delete_snapshot(&self, fs: &str, name: &str) -> Result<()> {
        let mut state = self.ask()?;
        let all = state.snapshots.entry(fs.into()).or_default();
        if all
            .iter()
            .any(|own| own.name == name && !own.holds.is_empty())
        {
            return Err(Error::new(Kind::Failed, format!("{name} is held")));
        }
        all.retain(|own| own.name != name);
        let _ = std::fs::remove_dir_all(self.dir(fs).join(".snapshots").join(name));
        Ok(())
    }

    fn hold_snapshot(&self, fs: &str, name: &str, tag: &str, holds: bool) -> Result<()> {
        let mut state = self.ask()?;
        let snapshot = state
            .snapshots
            .entry(fs.into())
            .or_default()
            .iter_mut()
            .find(|own| own.name == name);
        let snapshot = snapshot
            .ok_or_else(|| Error::new(Kind::Failed, format!("{fs} has no snapshot {name}")))?;
        snapshot.holds.retain(|own| own != tag);
        snapshot.holds.extend(holds.then(|| tag.into()));
        Ok(())
    }

    /// This daemon has no schedule and no expiry.
    fn while_holding(&self, _: &str, _: &str, work: &dyn Fn() -> Result<()>) -> Result<()> {
        work()
    }

    fn date_s(&self) -> Result<u64> {
        Ok(crate::clock::unix_seconds().saturating_add_signed(self.ask()?.date_error_s))
    }

    fn time_removed(&self, _: &str, keys: &[u64]) -> Result<Vec<Duration>> {
        let mut state = self.ask()?;
        Ok(keys
            .iter()
            .map(|key| *state.timers.entry(*key).or_default())
            .collect())
    }

    fn settings(&self) -> Result<BTreeMap<String, String>> {
        Ok(self.ask()?.settings.clone())
    }

    fn set_setting(&self, key: &str, value: Option<&str>) -> Result<()> {
        let mut state = self.ask()?;
        state.settings.remove(key);
        state
            .settings
            .extend(value.map(|value| (key.into(), value.into())));
        Ok(())
    }

    fn event(&self, _: bool, text: &str) {
        self.state().events.push(text.into());
    }

    fn report(&self, _: &Report) {}
}
