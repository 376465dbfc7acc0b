//! The commands of `pulsar share`, and the guard of a file system that has shares.

use crate::base::Services;
use crate::base::answers::{Answers, Pace};
use crate::base::questions::Question;
use crate::catalog::find::find;
use crate::catalog::{Catalog, Service};
use crate::changes::edit::{self, Change};
use crate::changes::wait::SLACK;
use crate::language::Entry;
use crate::machine::Findings;
use crate::name::Name;
use crate::shares::{ACCOUNTS, report};
use crate::spec::{
    Account, Accounts, Address, Network, Protocol, Share, ShareRoot, Spec, UserName,
};
use crate::store::{self, SHARES_NAME};
use crate::unknown::Unknown;
use crate::world::World;
use cluster::config::{DirectoryId, Level};
use failure::{Failure, Outcome, bail};
use reports::names::show_path;
use reports::status::{ServiceStatus, node_name};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a list waits for the paths of one service's shares.
const PATHS_TIME_MAX: Duration = Duration::from_secs(2);

/// The options of `pulsar share add`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewShare {
    /// The name that clients use.
    pub name: Name,
    /// The name of its file system.
    pub fs: String,
    /// Its directory in there.
    pub directory: DirectoryId,
    /// The address of its server.
    pub address: Address,
    /// How clients reach it.
    pub protocol: Protocol,
    /// The machines that may mount it over NFS.
    pub clients: Vec<Network>,
    /// Whether clients can change nothing.
    pub read_only: bool,
    /// Whether a client's root keeps its rights.
    pub allow_root: bool,
    /// The nodes that may run a new server.
    pub on: Vec<String>,
}

impl Catalog {
    /// SMB clients ignore the letter case, so all names do.
    fn find_share(&self, name: &Name) -> Option<(&Service, &Share)> {
        let is_it = |share: &&Share| share.name.as_str().eq_ignore_ascii_case(name.as_str());
        let mut services = self.services.iter();
        services.find_map(|service| Some((service, service.spec.shares.iter().find(is_it)?)))
    }

    /// A name for the service of a new address.
    fn name_server(&self, new: &NewShare) -> Outcome<Name> {
        let plain = format!("{}-{}", new.protocol, new.address.ip).replace(':', "-");
        let mut name: Name = plain.parse().map_err(Failure::new)?;
        let mut count = 1;
        while self.get(&name).is_some() {
            count += 1;
            name = format!("{plain}-{count}").parse().map_err(Failure::new)?;
        }
        Ok(name)
    }

    /// Follows the editions, so that a new share does not get the number of one that clients and a
    /// running server still remember.
    fn number_share(&self, spec: &Spec) -> u16 {
        let numbers = (1..=u16::MAX).cycle();
        let mut numbers = numbers.skip((self.edition.0 % u64::from(u16::MAX)) as usize);
        let is_free = |number: &u16| spec.shares.iter().all(|share| share.number != *number);
        numbers.find(is_free).expect("a service has few shares")
    }
}

impl Services {
    pub(crate) async fn add_share(
        self: &Arc<Self>,
        new: NewShare,
        answers: &Answers,
    ) -> Outcome<String> {
        let world = self.look().await?;
        let catalog = &world.catalog;
        if let Some((_, other)) = catalog.find_share(&new.name) {
            bail!("share {} exists; give this one another --name", other.name);
        }
        let Some((fs, _)) = world.config.fs_named(&new.fs) else {
            bail!("there is no file system {}", new.fs);
        };

        let has_address = |service: &&Service| {
            let spec = &service.spec;
            !spec.shares.is_empty() && spec.ip.iter().any(|own| own.ip == new.address.ip)
        };
        let known = catalog.services.iter().find(has_address);
        let (server, mut spec) = match known {
            Some(Service { name, spec, .. }) if !new.on.is_empty() && new.on != spec.on => bail!(
                "the shares of {} move together; leave --on out, or run 'pulsar ha set {name} \
                 on=LIST' first",
                new.address.ip
            ),
            Some(known) => (known.name.clone(), known.spec.clone()),
            None => {
                let spec = Spec {
                    ip: vec![new.address.clone()],
                    on: new.on.clone(),
                    ..Spec::default()
                };
                (catalog.name_server(&new)?, spec)
            }
        };

        let share = Share {
            name: new.name,
            number: catalog.number_share(&spec),
            directory: ShareRoot {
                fs,
                id: new.directory,
            },
            protocol: new.protocol,
            clients: new.clients,
            read_only: new.read_only,
            allow_root: new.allow_root,
            unknown: Unknown::default(),
        };
        spec.shares.push(share.clone());
        let before = Box::pin(self.change_server(&world, &server, spec, answers)).await?;
        if known.is_some_and(|known| known.is_stopped) {
            let name = &share.name;
            return Ok(format!(
                "share {name} is added, but its server is stopped; 'pulsar ha start {server}' \
                 serves it"
            ));
        }
        self.until_reloaded(&before, &server, answers).await?;
        Box::pin(self.until_shared(&server, &share, answers)).await
    }

    /// Gives a service of `world` another description, or adds it. Returns what `edit` does.
    async fn change_server(
        self: &Arc<Self>,
        world: &World,
        server: &Name,
        spec: Spec,
        answers: &Answers,
    ) -> Outcome<World> {
        let entry = Entry {
            name: server.clone(),
            spec,
            lines: BTreeMap::new(),
        };
        let located = self.locate(None, vec![entry]).await?;
        let old = world.catalog.get(server).map(|old| old.spec.clone());
        let is_new = old.is_none();
        let name = server.clone();
        let change: Change = Box::new(move |_, catalog| {
            require_unchanged(catalog, &name, old.as_ref())?;
            located.put_into(catalog)
        });

        let next = edit::preview(world, &change)?;
        Box::pin(self.admit_change(world, &next)).await?;
        if is_new && let Some(service) = next.get(server) {
            self.require_able_node(world, service).await?;
        }
        self.edit(change, answers).await
    }

    /// Refuses a new server that no node could start.
    async fn require_able_node(&self, world: &World, service: &Service) -> Outcome<()> {
        let question = Question::Rehearse(vec![service.clone()]);
        let mut reasons = Vec::new();
        for node in world.config.up() {
            let found: Option<BTreeMap<Name, Findings>> = self.ask(node, &question).await;
            let Some(fault) = found.and_then(|mut found| found.remove(&service.name)?.fault) else {
                return Ok(());
            };
            reasons.push(format!("{} {fault}", node_name(&world.config, node)));
        }
        bail!(
            "no node can run the server: {}; nothing was changed",
            reasons.join(", ")
        );
    }

    /// Waits until a new share is served, and says how clients reach it.
    async fn until_shared(
        &self,
        server: &Name,
        share: &Share,
        answers: &Answers,
    ) -> Outcome<String> {
        let name = &share.name;
        let started = self.until_serving(std::slice::from_ref(server), answers);
        let started = started.await?;
        let mut pace = Pace::new(answers);
        let began = Instant::now();
        let (world, fault) = loop {
            let world = self.look().await?;
            match world.verdict(find(&world.catalog, server)?, name) {
                Some(fault) => break (world, fault),
                None if began.elapsed() >= SLACK => break (world, Some("it has no answer".into())),
                None => pace.wait(|| format!("{server} takes {name}"), 0, 0).await,
            }
        };
        if let Some(fault) = fault {
            bail!(
                "share {name} is not served: {fault}; 'pulsar ha logs {server}' shows the \
                 server's output, and 'pulsar share remove {name}' takes the share back"
            );
        }

        let service = find(&world.catalog, server)?;
        let node = world.status_of(service).node.unwrap_or_default();
        let source = report::source(service.spec.ip[0].ip, share);
        let advice = match share.protocol {
            Protocol::Nfs => format!("mount it with 'mount -t nfs4 {source} DIR'"),
            Protocol::Smb => format!("users open {source} after 'pulsar share passwd USER'"),
        };
        let mut lines = vec![format!("{name} is shared from {node}; {advice}")];
        // The first line says where the service runs, and the others are warnings.
        lines.extend(started.lines().skip(1).map(str::to_owned));
        Ok(lines.join("\n"))
    }

    /// Waits until a server has taken the change that has returned `before`. One that does not
    /// run gets the change at its start.
    async fn until_reloaded(&self, before: &World, name: &Name, answers: &Answers) -> Outcome<()> {
        let Some(service) = before.catalog.get(name) else {
            return Ok(());
        };
        if !before.is_ready(name) && !before.is_starting(service) {
            return Ok(());
        }

        let result = self.await_reload(before, service, answers).await?;
        if let Some(Err(why)) = result {
            bail!(
                "the change is stored, but the reload of service {name} {why}; 'pulsar ha logs \
                 {name}' shows its output, and 'pulsar ha restart {name}' enforces the change"
            );
        }
        Ok(())
    }

    pub(crate) async fn remove_share(
        self: &Arc<Self>,
        name: &Name,
        answers: &Answers,
    ) -> Outcome<String> {
        let world = self.look().await?;
        let Some((service, share)) = world.catalog.find_share(name) else {
            bail!("there is no share {name}; 'pulsar share list' shows them");
        };

        let server = service.name.clone();
        let old = service.spec.clone();
        let number = share.number;
        let change: Change = Box::new(move |_, catalog| {
            require_unchanged(catalog, &server, Some(&old))?;
            let mut spec = old.clone();
            spec.shares.retain(|share| share.number != number);
            if !spec.shares.is_empty() {
                let set = catalog.set(&server, &spec, None);
                return set.map_err(|mistake| Failure::new(mistake.text));
            }

            catalog.services.retain(|other| other.name != server);
            catalog.arrange().map_err(|(other, _)| {
                Failure::new(format!(
                    "service {other} needs {server}, which ends with its last share; remove or \
                     change {other} first"
                ))
            })
        });
        let before = self.edit(change, answers).await?;

        self.until_reloaded(&before, &service.name, answers).await?;
        Ok(format!("share {} is removed; its files stay", share.name))
    }

    /// Sets or deletes the password of a user, and lets all SMB servers read it.
    pub(crate) async fn set_account(
        self: &Arc<Self>,
        user: UserName,
        account: Option<Account>,
        answers: &Answers,
    ) -> Outcome<String> {
        self.node.base.require(Level::GUARDS).await?;
        let known: Accounts = self.shared(ACCOUNTS).await?.unwrap_or_default();
        let done = match &account {
            Some(Account { uid: 0, .. }) => {
                format!("{user} has this password, but can open only the shares with --allow-root")
            }
            Some(_) => format!("{user} can log in to the SMB shares with this password"),
            None if known.contains_key(&user) => format!("{user} can no longer log in"),
            None => bail!("{user} has no password for the shares"),
        };

        let this = self.clone();
        let progress = answers.clone();
        let changed = node::in_full(async move {
            let set = |accounts: &mut Accounts| match account {
                Some(account) => drop(accounts.insert(user, account)),
                None => drop(accounts.remove(&user)),
            };
            this.change_shared(ACCOUNTS, set, &progress).await?;
            this.edit(Box::new(reload_smb_servers), &progress).await
        });

        let world = changed.await?;
        for service in world.catalog.services.iter().filter(|own| is_smb(own)) {
            self.until_reloaded(&world, &service.name, answers).await?;
        }
        Ok(done)
    }

    /// Adds the present paths, unless their file system is out of reach.
    pub(super) async fn add_paths(&self, service: &Service, status: &mut ServiceStatus) {
        let search = async {
            for (share, status) in service.spec.shares.iter().zip(&mut status.shares) {
                if let Ok(Some(path)) = self.shared_path(share.directory).await {
                    status.path = Some(show_path(&path));
                }
            }
        };
        let _ = timeout(PATHS_TIME_MAX, search).await;
    }

    /// Refuses a change that would take a file system from its shares, or their handles from the
    /// clients.
    ///
    /// # Errors
    /// If the file system has a share, or holds the state of one.
    pub async fn require_unshared(&self, fs: &str) -> Outcome<()> {
        let config = self.node.config();
        // Neither a lost file system nor a lost catalog may keep the other from being deleted.
        let id = config.fs_named(fs).map(|(id, _)| id);
        let Some(id) = id.filter(|id| store::require_copies(&config, *id).is_ok()) else {
            return Ok(());
        };
        if !store::exists(&config) || !store::is_within_reach(&config) || store::is_reserved(fs) {
            return Ok(());
        }

        let world = self.look().await?;
        let needs_it = |share: &&Share| {
            share.directory.fs == id || fs == SHARES_NAME && share.protocol == Protocol::Nfs
        };
        let services = world.catalog.services.iter();
        let mut shares = services.flat_map(|service| &service.spec.shares);
        match shares.find(needs_it) {
            Some(Share { name, .. }) => {
                bail!("share {name} needs {fs}; run 'pulsar share remove {name}' first")
            }
            None => Ok(()),
        }
    }
}

fn is_smb(service: &Service) -> bool {
    service.spec.protocol() == Some(Protocol::Smb)
}

fn reload_smb_servers(_: &World, catalog: &mut Catalog) -> Outcome<()> {
    for service in catalog.services.iter_mut().filter(|own| is_smb(own)) {
        service.reload = catalog.edition;
    }
    Ok(())
}

fn require_unchanged(catalog: &Catalog, server: &Name, old: Option<&Spec>) -> Outcome<()> {
    if catalog.get(server).map(|now| &now.spec) != old {
        bail!("another command has changed service {server} meanwhile; try again");
    }
    Ok(())
}
