//! The owner's part in a file server: it gives the helper its plan, and asks the server what it
//! really serves.

use super::{ACCOUNTS, ServerPlan};
use crate::base::Services;
use crate::catalog::find::find;
use crate::catalog::{Edition, Service};
use crate::machine::FileServer;
use crate::messages::{Progress, ServiceState, Serving};
use crate::name::Name;
use crate::spec::{Accounts, Protocol};
use crate::store::{SHARES_NAME, Store};
use failure::{Context, Outcome, bail};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two looks at a server, and between two probes that leave a doubt.
const TICK: Duration = Duration::from_millis(200);
/// The pause between two probes that give a clear answer.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// A server takes a moment for its settings, so a fault counts only after this time.
const DOUBT_TIME: Duration = Duration::from_secs(3);
/// How long the search for a share's directory may take.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
/// The fault of a share whose directory has ended.
pub(super) const GONE: &str =
    "its directory was removed, or made anew by a restore or by a move across a quota";
/// The fault of all shares after a failed reload. Their server may admit clients that it must not.
const OUTDATED: &str = "its server has failed to reload, and may still have the old settings";

/// When to probe a server, and when to believe a fault.
struct Probes {
    /// The newest reload that the catalog has asked for, and the newest one that has ended.
    reloads: (Edition, Edition),
    next: Instant,
    doubted_since: Option<Instant>,
}

impl Probes {
    fn after(reloads: (Edition, Edition)) -> Probes {
        Probes {
            reloads,
            next: Instant::now(),
            doubted_since: None,
        }
    }

    /// Whether the result of a probe counts.
    fn accept(&mut self, has_fault: bool) -> bool {
        if !has_fault {
            self.doubted_since = None;
        } else if self.doubted_since.get_or_insert(Instant::now()).elapsed() < DOUBT_TIME {
            return false;
        }
        self.next = Instant::now() + PROBE_EVERY;
        true
    }
}

impl Services {
    /// Keeps `serving` up to date during a term. `progress` gives the supervisor's newest report.
    pub(crate) async fn watch_shares(
        &self,
        group: &Name,
        progress: impl Fn() -> Progress,
        serving: &Mutex<Option<Serving>>,
    ) -> Infallible {
        let mut worlds = self.world.subscribe();
        let mut current: Option<Probes> = None;
        loop {
            let world = worlds.borrow_and_update().clone();
            let service = world.as_ref().and_then(|world| world.catalog.get(group));
            let Some(service) = service.filter(|service| !service.spec.shares.is_empty()) else {
                *serving.lock() = None;
                let _ = worlds.changed().await;
                continue;
            };

            let progress = progress();
            let state = progress.members.get(group).map(|member| member.state);
            if state != Some(ServiceState::Running) {
                *serving.lock() = None;
                current = None;
                sleep(TICK).await;
                continue;
            }

            let reloaded = progress.reloaded(group);
            let reloads = (service.reload, reloaded);
            current.take_if(|probes| probes.reloads != reloads);
            let probes = current.get_or_insert_with(|| Probes::after(reloads));
            if Instant::now() >= probes.next {
                let mut faults = Box::pin(self.probe_shares(service)).await;
                if let Some((_, Err(_))) = progress.reloads.get(group) {
                    for fault in faults.values_mut() {
                        fault.get_or_insert_with(|| OUTDATED.into());
                    }
                }
                if probes.accept(faults.values().any(Option::is_some)) {
                    *serving.lock() = Some(Serving { reloaded, faults });
                }
            }
            sleep(TICK).await;
        }
    }

    /// See [`Serving::faults`].
    async fn probe_shares(&self, service: &Service) -> BTreeMap<Name, Option<String>> {
        let mut faults = BTreeMap::new();
        let Some(server) = FileServer::of(&service.name, &service.spec) else {
            return faults;
        };
        let refusals = self.machine.probe_shares(server).await;

        let mut can_search = true;
        for share in &service.spec.shares {
            let mut fault = refusals.get(&share.name).cloned();
            // A server goes on offering a share whose directory has ended.
            if can_search {
                match timeout(SEARCH_TIME_MAX, self.shared_path(share.directory)).await {
                    Ok(Ok(None)) => fault = Some(GONE.into()),
                    Ok(_) => {}
                    Err(_) => can_search = false,
                }
            }
            faults.insert(share.name.clone(), fault);
        }
        faults
    }

    /// Answers the helper with a [`ServerPlan`] as JSON.
    pub(crate) async fn plan_server(&self, name: &Name) -> Outcome<String> {
        let world = self.look().await?;
        let spec = &find(&world.catalog, name)?.spec;
        let Some(server) = FileServer::of(name, spec) else {
            bail!("service {name} has no shares");
        };
        let filesystems = &world.config.filesystems;
        let Some(fs) = spec.shared_fs().and_then(|fs| filesystems.get(&fs)) else {
            bail!("the file system of its shares is deleted");
        };

        let mut plan = ServerPlan {
            fs: fs.name.clone(),
            state_root: None,
            accounts: Accounts::new(),
            server,
        };
        match plan.server.protocol {
            Protocol::Nfs => {
                let (_, state) = Box::pin(self.node.mounts.filesystem(SHARES_NAME)).await?;
                let root = state.lookup_path(b"/").await;
                let root = root.context(|| format!("cannot read {SHARES_NAME}"))?;
                plan.state_root = Some(root.directory_id());
            }
            Protocol::Smb => {
                let accounts = Store::open(&self.node).await?.get(ACCOUNTS).await?;
                plan.accounts = accounts.unwrap_or_default();
            }
        }
        serde_json::to_string(&plan).context(|| format!("cannot describe service {name}"))
    }
}
