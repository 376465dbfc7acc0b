//! Shares the readings of the quotas among all public readers.
//!
//! Invariants:
//! - At most one reading of a file system runs, and the next begins at least [`FRESH`] after its
//!   end. No reading runs without a reader.
//! - A reading outlives its reader, so a large quota file still gets read. A file system that hangs
//!   delays no other.

use cluster::config::LimitKind;
use cluster::{FsId, VecSet};
use failure::{Failure, Outcome, bail};
use linux::socket::Peer;
use node::{Accounts, Node};
use parking_lot::Mutex;
use reports::quotas::{QuotaList, QuotaStatus, Subject};
use reports::status::{MountInfo, Problem, ProblemCode};
use reports::tenancies::TenancyStanding;
use reports::volumes::{VolumeStatus, name_in};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long readers share a reading.
pub(crate) const FRESH: Duration = Duration::from_secs(5);
/// How long a monitor waits for a new reading. It then takes the last one.
const MONITOR_WAIT: Duration = Duration::from_millis(600);
/// A monitor takes no older reading.
const AGE_MAX: Duration = Duration::from_secs(300);
/// How long a user waits for a new reading.
const USER_WAIT: Duration = Duration::from_secs(15);
/// The number of accounts of one file system that monitors see.
const FULLEST_MAX: usize = 100;
/// The number of full accounts of one file system that get an alert each.
const FULL_MAX: usize = 1000;
/// Above this part of its limit, an account is almost full.
const ALMOST_FULL: f64 = 0.9;

/// The accounts that are nearest to their limits, by the name of their file system.
pub(crate) type Fullest = BTreeMap<String, Vec<QuotaStatus>>;

/// The accounts that are full, likewise. Their paths are only for root.
pub(crate) type FullAccounts = BTreeMap<String, Vec<QuotaStatus>>;

/// The number of accounts in a file system, which tells nothing about any one of them.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct QuotaCount {
    pub fs: String,
    /// Those that have a limit.
    pub limited: u64,
    /// Those of them that have used more than [`ALMOST_FULL`] of it.
    pub almost_full: u64,
    /// Those of them that are full.
    pub full: u64,
}

struct Reading {
    ended: Instant,
    accounts: Outcome<Accounts>,
    /// All accounts with a limit. The fullest comes first, and none has its path.
    fullest: Vec<QuotaStatus>,
    without_quota: Vec<VolumeStatus>,
}

#[derive(Default)]
struct State {
    is_reading: bool,
    /// Whether the readings look for volumes too.
    has_volumes: bool,
    last: Option<Arc<Reading>>,
}

/// The readings of the file systems that have quotas or volumes.
#[derive(Default)]
pub(crate) struct Quotas(Mutex<BTreeMap<FsId, watch::Sender<State>>>);

/// Waits for the reading that runs. Returns the last one that has ended, unless that is too old.
async fn newest(
    mut state: watch::Receiver<State>,
    until: Instant,
    age_max: Duration,
) -> Option<Arc<Reading>> {
    let _ = timeout_at(until, state.wait_for(|state| !state.is_reading))
        .await
        .is_ok();
    state
        .borrow()
        .last
        .clone()
        .filter(|last| last.ended.elapsed() < age_max)
}

fn lost_limits_problem(fs: &str, kinds: &VecSet<LimitKind>) -> Option<Problem> {
    if kinds.is_empty() {
        return None;
    }

    let owners = kinds.iter().map(|kind| match kind {
        LimitKind::Root => "the root directory",
        LimitKind::Directory => "directories",
        LimitKind::User => "users",
        LimitKind::Group => "groups",
    });
    let owners = Vec::from_iter(owners).join(", ");
    let what = format!(
        "a repair has dropped damaged quotas of file system {fs}, so accounts that may have lost \
         their limits cannot grow: {owners}"
    );
    let action = format!(
        "set the limits that 'pulsar quota list {fs}' lacks with 'pulsar quota set', and then run \
         'pulsar quota ack {fs}'"
    );
    Some(Problem::new(ProblemCode::QuotaLost, what, action).of_fs(fs))
}

impl Quotas {
    /// Begins a reading if one is due.
    fn renew(
        &self,
        node: &Arc<Node>,
        id: FsId,
        name: &str,
        has_volumes: bool,
        fresh: Duration,
    ) -> watch::Receiver<State> {
        let config = node.config();
        let mut all = self.0.lock();
        all.retain(|id, _| config.filesystems.contains_key(id));
        let state = all.entry(id).or_default();
        state.send_if_modified(|state| {
            has_volumes && !std::mem::replace(&mut state.has_volumes, true)
        });

        let is_due = |state: &State| {
            !state.is_reading
                && state
                    .last
                    .as_ref()
                    .is_none_or(|last| last.ended.elapsed() >= fresh)
        };
        if is_due(&state.borrow()) {
            state.send_modify(|state| state.is_reading = true);
            let state = state.clone();
            let reader = node.clone();
            let name = name.to_owned();
            node.spawn(async move {
                let accounts = Box::pin(reader.space.read_accounts(&name)).await;
                let fullest = accounts
                    .as_ref()
                    .map(|accounts| accounts.fullest(usize::MAX))
                    .unwrap_or_default();
                let has_volumes = state.borrow().has_volumes;
                let mut without_quota = Vec::new();
                if has_volumes && let Ok(accounts) = &accounts {
                    without_quota = Box::pin(reader.space.volumes_without_quota(&name, accounts))
                        .await
                        .unwrap_or_default();
                }

                let last = Some(Arc::new(Reading {
                    ended: Instant::now(),
                    accounts,
                    fullest,
                    without_quota,
                }));
                state.send_modify(|state| {
                    state.is_reading = false;
                    state.last = last;
                });
            });
        }

        state.subscribe()
    }

    /// The readings of the file systems that have quotas, by their names.
    async fn readings(&self, node: &Arc<Node>, fresh: Duration) -> BTreeMap<String, Arc<Reading>> {
        let config = node.config();
        let until = Instant::now() + MONITOR_WAIT;
        let counted = config
            .filesystems
            .iter()
            .filter(|(id, _)| config.snapshots_of(**id).quota_file.is_some());

        let mut readings = BTreeMap::new();
        for (name, state) in Vec::from_iter(
            counted.map(|(id, fs)| (&fs.name, self.renew(node, *id, &fs.name, false, fresh))),
        ) {
            if let Some(reading) = newest(state, until, AGE_MAX).await {
                readings.insert(name.clone(), reading);
            }
        }
        readings
    }

    /// The public directories have their paths, if the reader has a mount in which to find them.
    pub(crate) async fn fullest(
        &self,
        node: &Arc<Node>,
        mounts: &[MountInfo],
        fresh: Duration,
    ) -> Fullest {
        let mut fullest = Fullest::new();
        for (name, reading) in self.readings(node, fresh).await {
            let mut shown = Vec::from_iter(reading.fullest.iter().take(FULLEST_MAX).cloned());
            if let Ok(accounts) = &reading.accounts
                && mounts.iter().any(|mount| mount.fs == name)
            {
                for account in &mut shown {
                    account.path = accounts.public_path(account.subject);
                }
            }
            fullest.insert(name, shown);
        }
        fullest
    }

    pub(crate) async fn counts(&self, node: &Arc<Node>, fresh: Duration) -> Vec<QuotaCount> {
        let mut counts = Vec::new();
        for (fs, reading) in self.readings(node, fresh).await {
            if reading.accounts.is_err() {
                continue;
            }
            let mut count = QuotaCount {
                fs,
                ..QuotaCount::default()
            };
            for account in &reading.fullest {
                let mut parts = account.fullness().into_iter().flatten();
                count.limited += 1;
                count.almost_full += u64::from(parts.any(|part| part > ALMOST_FULL));
                count.full += u64::from(account.is_full());
            }
            counts.push(count);
        }
        counts
    }

    pub(crate) async fn full(&self, node: &Arc<Node>, fresh: Duration) -> FullAccounts {
        let mut all = FullAccounts::new();
        for (name, reading) in self.readings(node, fresh).await {
            let Ok(accounts) = &reading.accounts else {
                continue;
            };
            let with_path = |account: &QuotaStatus| QuotaStatus {
                path: accounts.path_of(account.subject).map(String::from),
                ..account.clone()
            };
            let full = reading.fullest.iter().take_while(|one| one.is_full());
            all.insert(name, full.take(FULL_MAX).map(with_path).collect());
        }
        all
    }

    /// The problems of the file systems whose last reading has found lost limits.
    pub(crate) fn lost_limits(&self, node: &Node) -> Vec<Problem> {
        let config = node.config();
        let mut problems = Vec::new();
        for (id, state) in self.0.lock().iter() {
            let last = state.borrow().last.clone();
            let accounts = last.as_ref().and_then(|last| last.accounts.as_ref().ok());
            if let Some(fs) = config.filesystems.get(id)
                && config.snapshots_of(*id).quota_file.is_some()
                && let Some(accounts) = accounts
            {
                problems.extend(lost_limits_problem(&fs.name, &accounts.lost_limits));
            }
        }
        problems
    }

    /// The file systems whose reading has failed or hangs. They have no accounts and no volumes in
    /// a report, which must not pass for the end of their problems.
    pub(crate) fn unread(&self, node: &Node) -> Vec<String> {
        let config = node.config();
        let mut names = Vec::new();
        for (id, state) in self.0.lock().iter() {
            let state = state.borrow();
            let last = state.last.as_ref();
            let recent = last.filter(|last| last.ended.elapsed() < AGE_MAX);
            if recent.map_or(state.is_reading, |last| last.accounts.is_err()) {
                names.extend(config.filesystems.get(id).map(|fs| fs.name.clone()));
            }
        }
        names
    }

    /// The volumes of some file systems.
    pub(crate) async fn volumes(
        &self,
        node: &Arc<Node>,
        is_meant: &(dyn Fn(&str) -> bool + Sync),
        fresh: Duration,
    ) -> Vec<VolumeStatus> {
        let config = node.config();
        let until = Instant::now() + MONITOR_WAIT;
        let mut all = Vec::new();
        let meant = config
            .filesystems
            .iter()
            .filter(|(_, fs)| is_meant(&fs.name) && fs.formatted);
        for (id, fs, state) in Vec::from_iter(
            meant.map(|(id, fs)| (*id, &fs.name, self.renew(node, *id, &fs.name, true, fresh))),
        ) {
            let Some(reading) = newest(state, until, AGE_MAX).await else {
                continue;
            };

            let mut nodes = BTreeMap::<u64, BTreeSet<String>>::new();
            for tenancy in node
                .space
                .tenancies(id)
                .into_iter()
                .filter(|tenancy| tenancy.standing != TenancyStanding::Lost)
            {
                nodes.entry(tenancy.dir).or_default().insert(tenancy.node);
            }

            let describe = |account: QuotaStatus| {
                let Subject::Directory(dir) = account.subject else {
                    return None;
                };
                Some(VolumeStatus {
                    fs: fs.clone(),
                    name: name_in(account.path.as_deref()?)?.into(),
                    used_bytes: Some(account.used_bytes),
                    size_bytes: account.limit_bytes,
                    nodes: Vec::from_iter(nodes.remove(&dir).unwrap_or_default()),
                    is_over_size: account
                        .fullness()
                        .into_iter()
                        .flatten()
                        .any(|part| part > 1.0),
                    lacks_limit: false,
                })
            };

            all.extend(
                reading
                    .accounts
                    .iter()
                    .flat_map(Accounts::directories)
                    .filter_map(describe),
            );
            all.extend(reading.without_quota.iter().cloned());
        }

        all.sort_by(|a, b| (&a.fs, &a.name).cmp(&(&b.fs, &b.name)));
        all
    }

    /// The accounts that an ordinary user may see.
    pub(crate) async fn of_user(
        &self,
        node: &Arc<Node>,
        mounts: &[MountInfo],
        peer: &Peer,
        name: &str,
        only: Option<Subject>,
    ) -> Outcome<QuotaList> {
        let config = node.config();
        let Some((id, _)) = config.fs_named(name) else {
            bail!("there is no such file system; see 'pulsar fs list'")
        };

        let list = |accounts: &Accounts| {
            accounts.of_user(
                peer.uid,
                &peer.groups,
                mounts.iter().any(|mount| mount.fs == name),
                only,
            )
        };
        if config.snapshots_of(id).quota_file.is_none() {
            return Ok(list(&Accounts::default()));
        }

        let reading = newest(
            self.renew(node, id, name, false, FRESH),
            Instant::now() + USER_WAIT,
            2 * FRESH,
        )
        .await;
        let reading = reading.ok_or_else(|| {
            Failure::new(format!(
                "the accounts of {name} are out of reach; see 'pulsar status'"
            ))
        })?;
        reading.accounts.as_ref().map(list).map_err(Failure::clone)
    }
}
