//! Finds out whether another node or mount has changed a file that programs may have mapped.
//!
//! Until that happens, a page without a twin can be written whole, and costs no read. A revocation
//! alone proves nothing: the other node may have set only the access time.
//!
//! Invariant: the mount shows this table the file's attributes before and after each of its own
//! changes. So a difference that follows a revocation is foreign. A race can make an own change
//! look foreign, but never the reverse.

use crate::mount_state::{Fact, MountState};
use fs::{Attributes, Time};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The last known state of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Baseline {
    /// The kernel has no pages yet.
    Fresh,
    /// After a loss, another node can give the same version to other data. The time differs then.
    Data { version: u64, mtime: Time },
    /// The previous daemon has noted this version and this time of the last change.
    Inherited { version: u64, changed: (i64, u32) },
}

impl Baseline {
    fn differs_from(self, now: &Attributes) -> bool {
        match self {
            Baseline::Fresh => false,
            Baseline::Data { version, mtime } => version != now.data_version || mtime != now.mtime,
            Baseline::Inherited { version, changed } => {
                // A crash can take back the version and the times of a synced overwrite. A rename
                // raises only one of the times.
                let written = now.ctime.min(now.mtime);
                now.data_version > version || (written.seconds, written.nanos) > changed
            }
        }
    }
}

/// Whether others have changed a file since this mount began to watch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Foreign {
    Never,
    /// The kernel may still have pages from before this version.
    Recently(u64),
    /// The kernel has dropped the older pages since.
    Formerly,
}

/// The number of revocations before a caller has loaded a file's attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Revocations(u64);

impl Revocations {
    /// For attributes that any revocation may have followed.
    pub(crate) const UNKNOWN: Revocations = Revocations(0);
}

#[derive(Debug)]
struct File {
    baseline: Baseline,
    /// The last revocation, until later attributes have shown its effect.
    revoked: Option<Revocations>,
    foreign: Foreign,
    /// Whether a foreign change has shown since this node was last declared dead.
    has_missed_change: bool,
    /// The file's [`Fact::Watched`].
    noted: Option<Fact>,
}

#[derive(Debug, Default)]
pub(super) struct ForeignChanges {
    files: Mutex<HashMap<u64, File>>,
    revocations: AtomicU64,
    /// Whether any file was ever watched. This lets most writes skip the lock.
    used: AtomicBool,
    mount_state: Arc<MountState>,
}

impl ForeignChanges {
    pub(super) fn new(mount_state: Arc<MountState>) -> Self {
        ForeignChanges {
            mount_state,
            ..Self::default()
        }
    }

    /// Takes over the previous daemon's watches of the files that a foreign change can harm.
    pub(super) fn restore(&self, facts: &[Fact], is_at_risk: impl Fn(u64) -> bool) {
        for &fact in facts {
            let Fact::Watched {
                node,
                version,
                changed,
            } = fact
            else {
                continue;
            };
            let baseline = Baseline::Inherited { version, changed };
            self.watch(node, baseline, || is_at_risk(node));
            match self.files.lock().get_mut(&node) {
                Some(file) if file.noted.is_none() => file.noted = Some(fact),
                _ => self.mount_state.erase(fact),
            }
        }

        // Window rc.4: it passes on the files for which an earlier daemon has noted only the time.
        for &fact in facts {
            if let Fact::Stamp { node, changed } = fact {
                let version = u64::MAX;
                let baseline = Baseline::Inherited { version, changed };
                self.watch(node, baseline, || is_at_risk(node));
            }
        }
    }

    /// Notes the new fact first, so that a crash cannot lose the file.
    fn note(&self, file: &mut File, found: &Attributes) {
        let fact = Fact::Watched {
            node: found.ino.0,
            version: found.data_version,
            changed: (found.ctime.seconds, found.ctime.nanos),
        };
        if file.noted != Some(fact) {
            self.mount_state.note(fact);
            if let Some(earlier) = file.noted.replace(fact) {
                self.mount_state.erase(earlier);
            }
        }
    }

    fn files(&self) -> Option<MutexGuard<'_, HashMap<u64, File>>> {
        self.used.load(SeqCst).then(|| self.files.lock())
    }

    pub(super) fn revocations(&self) -> Revocations {
        Revocations(self.revocations.load(SeqCst))
    }

    /// Watches a file from now on, if programs can map it. Returns whether the table needs the
    /// file's attributes.
    pub(super) fn watch(
        &self,
        ino: u64,
        baseline: Baseline,
        may_be_mapped: impl FnOnce() -> bool,
    ) -> bool {
        let mut files = self.files.lock();
        if !may_be_mapped() {
            return false;
        }
        self.used.store(true, SeqCst);
        let file = files.entry(ino).or_insert(File {
            baseline,
            revoked: Some(self.revocations()),
            foreign: Foreign::Never,
            has_missed_change: false,
            noted: None,
        });
        file.revoked.is_some()
    }

    pub(super) fn watches(&self, ino: u64) -> bool {
        self.files().is_some_and(|files| files.contains_key(&ino))
    }

    /// From now on others may change a file; `None`: any file.
    pub(super) fn revoke(&self, ino: Option<u64>) {
        let Some(mut files) = self.files() else {
            return;
        };
        self.revocations.fetch_add(1, SeqCst);
        let revoked = Some(self.revocations());
        match ino {
            Some(ino) => {
                if let Some(file) = files.get_mut(&ino) {
                    file.revoked = revoked;
                }
            }
            None => {
                for file in files.values_mut() {
                    file.revoked = revoked;
                }
            }
        }
    }

    /// Takes a file's attributes. Returns `None` if the table does not watch the file.
    pub(super) fn compare(&self, before: Revocations, found: &Attributes) -> Option<Foreign> {
        let mut files = self.files()?;
        let file = files.get_mut(&found.ino.0)?;
        let version = found.data_version;
        if let Some(revoked) = file.revoked {
            if file.baseline.differs_from(found) {
                file.foreign = Foreign::Recently(version);
                file.has_missed_change = true;
            }
            if revoked <= before {
                file.revoked = None;
            }
        } else if let Baseline::Data { version: known, .. } = file.baseline
            && known > version
        {
            // Another request has overtaken this one.
            return Some(file.foreign);
        }

        file.baseline = Baseline::Data {
            version,
            mtime: found.mtime,
        };
        // The next daemon must find a recent change too.
        if !matches!(file.foreign, Foreign::Recently(_)) {
            self.note(file, found);
        }
        Some(file.foreign)
    }

    pub(super) fn begin_absence(&self, ino: u64) {
        if let Some(file) = self.files.lock().get_mut(&ino) {
            file.has_missed_change = false;
        }
    }

    pub(super) fn has_missed_change(&self, ino: u64) -> bool {
        let files = self.files.lock();
        files.get(&ino).is_some_and(|file| file.has_missed_change)
    }

    /// Ends [`Foreign::Recently`] if the kernel has no older pages. Returns whether it has ended.
    pub(super) fn settle(&self, ino: u64, has_pages_before: impl FnOnce(u64) -> bool) -> bool {
        let mut files = self.files.lock();
        if let Some(file) = files.get_mut(&ino)
            && let Foreign::Recently(version) = file.foreign
            && !has_pages_before(version)
        {
            file.foreign = Foreign::Formerly;
            return true;
        }
        false
    }

    /// Forgets a file, if programs can no longer map it for writing.
    pub(super) fn forget(&self, ino: u64, may_be_mapped: impl FnOnce() -> bool) {
        if let Some(mut files) = self.files()
            && files.contains_key(&ino)
            && !may_be_mapped()
            && let Some(fact) = files.remove(&ino).and_then(|file| file.noted)
        {
            self.mount_state.erase(fact);
        }
    }
}
