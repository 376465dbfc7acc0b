//! Shares the readings of the quotas among all public readers.
//!
//! Invariants:
//! - At most one reading of a file system runs, and the next begins [`FRESH`] after its end. No reading runs without a reader.
//! - A reading outlives its reader, so a large quota file still gets read. A file system that hangs delays no other.

use cluster::FsId;
use linux::socket::Peer;
use node::failure::{Failure, Outcome, bail};
use node::report::quotas::{QuotaList, QuotaStatus, Subject};
use node::report::status::MountInfo;
use node::{Accounts, Node};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long readers share a reading.
const FRESH: Duration = Duration::from_secs(5);
/// How long a monitor waits for a new reading. It then takes the last one.
const MONITOR_WAIT: Duration = Duration::from_millis(600);
/// A monitor takes no older reading.
const AGE_MAX: Duration = Duration::from_secs(300);
/// How long a user waits for a new reading.
const USER_WAIT: Duration = Duration::from_secs(15);
/// The number of accounts of one file system that monitors see.
const FULLEST_MAX: usize = 100;

/// The accounts that are nearest to their limits, by the name of their file system.
pub(super) type Fullest = BTreeMap<String, Vec<QuotaStatus>>;

struct Reading {
    ended: Instant,
    accounts: Outcome<Accounts>,
    fullest: Vec<QuotaStatus>,
}

#[derive(Default)]
struct State {
    is_reading: bool,
    last: Option<Arc<Reading>>,
}

/// The readings of the file systems that have quotas.
#[derive(Default)]
pub(crate) struct Quotas(Mutex<BTreeMap<FsId, watch::Sender<State>>>);

/// Waits for the reading that runs. Returns the last one that has ended, unless that is too old.
async fn newest(mut state: watch::Receiver<State>, until: Instant, age_max: Duration) -> Option<Arc<Reading>> {
    let _ = timeout_at(until, state.wait_for(|state| !state.is_reading)).await.is_ok();
    state.borrow().last.clone().filter(|last| last.ended.elapsed() < age_max)
}

impl Quotas {
    /// Begins a reading if one is due.
    fn renew(&self, node: &Arc<Node>, id: FsId, name: &str) -> watch::Receiver<State> {
        let (config, mut all) = (node.config(), self.0.lock());
        all.retain(|id, _| config.filesystems.contains_key(id));
        let state = all.entry(id).or_default();
        let is_due = |state: &State| !state.is_reading && state.last.as_ref().is_none_or(|last| last.ended.elapsed() >= FRESH);
        if is_due(&state.borrow()) {
            state.send_modify(|state| state.is_reading = true);
            let (state, reader, name) = (state.clone(), node.clone(), name.to_owned());
            node.spawn(async move {
                let accounts = Box::pin(reader.read_accounts(&name)).await;
                let fullest = accounts.as_ref().map(|accounts| accounts.fullest(FULLEST_MAX)).unwrap_or_default();
                let last = Some(Arc::new(Reading { ended: Instant::now(), accounts, fullest }));
                state.send_replace(State { is_reading: false, last });
            });
        }
        state.subscribe()
    }

    pub(super) async fn fullest(&self, node: &Arc<Node>) -> Fullest {
        let (config, until, mut fullest) = (node.config(), Instant::now() + MONITOR_WAIT, Fullest::new());
        let counted = config.filesystems.iter().filter(|(id, _)| config.snapshots_of(**id).quota_file.is_some());
        for (name, state) in Vec::from_iter(counted.map(|(id, fs)| (&fs.name, self.renew(node, *id, &fs.name)))) {
            fullest.extend(newest(state, until, AGE_MAX).await.map(|reading| (name.clone(), reading.fullest.clone())));
        }
        fullest
    }

    /// The accounts of the directories in some file systems, each with the file system's id and name.
    pub(crate) async fn directories(
        &self,
        node: &Arc<Node>,
        is_meant: &(dyn Fn(&str) -> bool + Sync),
    ) -> Vec<(FsId, String, Vec<QuotaStatus>)> {
        let (config, until, mut all) = (node.config(), Instant::now() + MONITOR_WAIT, Vec::new());
        let meant =
            config.filesystems.iter().filter(|(id, fs)| is_meant(&fs.name) && config.snapshots_of(**id).quota_file.is_some());
        for (id, name, state) in Vec::from_iter(meant.map(|(id, fs)| (*id, &fs.name, self.renew(node, *id, &fs.name)))) {
            let reading = newest(state, until, AGE_MAX).await;
            all.extend(reading.and_then(|reading| Some((id, name.clone(), reading.accounts.as_ref().ok()?.directories()))));
        }
        all
    }

    /// The accounts that an ordinary user may see.
    pub(super) async fn of_user(
        &self,
        node: &Arc<Node>,
        mounts: &[MountInfo],
        peer: &Peer,
        name: &str,
        only: Option<Subject>,
    ) -> Outcome<QuotaList> {
        let config = node.config();
        let Some((id, _)) = config.fs_named(name) else { bail!("there is no such file system; see 'pulsar fs list'") };
        let list =
            |accounts: &Accounts| accounts.of_user(peer.uid, &peer.groups, mounts.iter().any(|mount| mount.fs == name), only);
        if config.snapshots_of(id).quota_file.is_none() {
            return Ok(list(&Accounts::default()));
        }
        let reading = newest(self.renew(node, id, name), Instant::now() + USER_WAIT, 2 * FRESH).await;
        let reading =
            reading.ok_or_else(|| Failure::new(format!("the accounts of {name} are out of reach; see 'pulsar status'")))?;
        reading.accounts.as_ref().map(list).map_err(Failure::clone)
    }
}
