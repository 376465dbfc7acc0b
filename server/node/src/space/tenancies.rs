//! Takes and releases this node's tenancies, and ends those of earlier boots and of processes that
//! have exited.
//!
//! Invariants:
//! - An order returns only after this node's commits follow its result.
//! - A tenancy ends only after the node has flushed. No later return can then bring changes into
//!   the successor's directory.
//!
//! Excludes: who may have one (`cluster::config`), and the fence (`fs` and `sld`).

use crate::base::{Answers, find_fs};
use crate::space::SpaceTopic;
use cluster::config::{
    Access, Command, Config, PoolCommand, Tenancy, TenancyCommand, TenancyStanding, Term,
};
use cluster::{FsId, VecSet};
use failure::{Context, Outcome, bail};
use fs::{FsError, Ino};
use reports::answer::Answer;
use reports::events::Kind;
use reports::status::{SCHEMA_VERSION, node_name};
use reports::tenancies::{TenancyList, TenancyOrder, TenancyStatus};
use std::sync::Arc;
use std::time::Duration;

/// The interval between two looks at the processes that have tenancies.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The project of a tenancy without a directory. No inode belongs to it.
const NO_PROJECT: u32 = u32::MAX;

/// The directory of a tenancy that only announces a process.
const NO_DIRECTORY: u64 = 0;

fn command(fs: FsId, command: TenancyCommand) -> Command {
    Command::Pool(PoolCommand::Tenancies(fs, command))
}

/// A tenancy of this node that another node has taken.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LostTenancy {
    fs: FsId,
    dir: u64,
    user: String,
}

/// Asks the majority for the tenants of one file system.
pub(crate) struct CurrentTenants<'a> {
    pub(crate) topic: &'a SpaceTopic,
    pub(crate) fs: FsId,
}

impl fs::quota::Tenants for CurrentTenants<'_> {
    /// Whether any node has a tenancy of a project. `None` if the cluster did not accept the
    /// command that brings this node up to date.
    fn has_tenant(&self, project: u32) -> cluster::BoxFuture<'_, Option<bool>> {
        Box::pin(async move {
            let cluster = &self.topic.base.cluster;
            // No user has this name, so the command changes nothing. This node applies it after all
            // earlier ones, so its configuration is current afterwards.
            let nothing = TenancyCommand::Release(cluster.local(), None, String::new());
            cluster.propose(command(self.fs, nothing)).await.ok()?;

            let config = self.topic.base.config();
            let tenancies = &config.snapshots_of(self.fs).tenancies;
            Some(!tenancies.of(project).is_empty())
        })
    }
}

impl SpaceTopic {
    /// Carries out an order for the tenancies of a file system.
    pub async fn order_tenancies(
        &self,
        name: &str,
        order: TenancyOrder,
        answers: &Answers,
    ) -> Outcome<Answer> {
        if order == TenancyOrder::List {
            // Before this node is a member, it may know an old configuration.
            if !self.base.was_member() {
                self.base.until_member().await?;
            }
            let fs = find_fs(&self.base.config(), name)?;
            return Ok(answer(self.tenancies(fs), Vec::new()));
        }
        self.snapshots
            .unless_out(name, answers, Box::pin(self.change_tenancies(name, order)))
            .await
    }

    /// The tenancies of a file system, as far as this node knows them.
    pub fn tenancies(&self, fs: FsId) -> Vec<TenancyStatus> {
        let config = self.base.config();
        config
            .snapshots_of(fs)
            .tenancies
            .all()
            .map(|tenancy| self.describe_tenancy(&config, fs, tenancy))
            .collect()
    }

    /// This node's tenancies whose writes are refused, because another node has taken the directory
    /// in between. Each comes with the name of its file system.
    pub fn fenced_tenancies(&self) -> Vec<(String, TenancyStatus)> {
        let config = self.base.config();
        let mut fenced = Vec::new();
        for (id, info) in &config.filesystems {
            let own = self
                .own_tenancies(&config, *id)
                .filter(|own| own.standing != TenancyStanding::Held);
            fenced.extend(
                own.map(|own| (info.name.clone(), self.describe_tenancy(&config, *id, own))),
            );
        }
        fenced
    }

    fn own_tenancies<'a>(
        &self,
        config: &'a Config,
        fs: FsId,
    ) -> impl Iterator<Item = &'a Tenancy> + use<'a> {
        let me = self.base.cluster.local();
        config
            .snapshots_of(fs)
            .tenancies
            .all()
            .filter(move |tenancy| tenancy.node == me)
    }

    fn describe_tenancy(&self, config: &Config, fs: FsId, tenancy: &Tenancy) -> TenancyStatus {
        let Tenancy {
            node,
            dir,
            ref user,
            access,
            standing,
            ..
        } = *tenancy;
        let is_here = node == self.base.cluster.local();
        let is_up = config.nodes.get(&node).is_some_and(|info| info.up);
        TenancyStatus {
            dir: config.numbering_of(fs).number(dir),
            node: node_name(config, node),
            is_here,
            is_up,
            user: user.clone(),
            access,
            standing,
        }
    }

    /// Carries out an order that changes tenancies. If it takes a directory or lifts its fence, the
    /// answer lists the tenancies of that directory.
    async fn change_tenancies(&self, name: &str, order: TenancyOrder) -> Outcome<Answer> {
        let id = find_fs(&self.base.config(), name)?;
        let node = self.base.cluster.local();
        let numbering = self.base.config().numbering_of(id);
        let mut in_the_way = Vec::new();
        let shown_dir = match order {
            TenancyOrder::Take {
                dir,
                user,
                access,
                pid,
            } => {
                let new = Tenancy {
                    node,
                    dir: numbering.key(dir),
                    user,
                    access,
                    standing: TenancyStanding::Held,
                    term: self.term_of(pid).await?,
                };
                in_the_way = self.take_directory(name, &new).await?;
                Some(dir)
            }
            TenancyOrder::Lift { dir, user } => {
                let lift = TenancyCommand::Lift(node, numbering.key(dir), user);
                self.base.propose(command(id, lift)).await?;
                self.follow_revision(id).await;
                Some(dir)
            }

            TenancyOrder::Announce { user, pid } => {
                let term = self.term_of(Some(pid)).await?;
                let new = Tenancy {
                    node,
                    dir: NO_DIRECTORY,
                    user,
                    access: Access::Shared,
                    standing: TenancyStanding::Held,
                    term,
                };
                self.take_tenancy(id, NO_PROJECT, &new).await?;
                None
            }
            TenancyOrder::Release { dir, user } => {
                let dir = dir.map(|dir| numbering.key(dir));
                self.end_tenancies(id, TenancyCommand::Release(node, dir, user))
                    .await?;
                None
            }
            TenancyOrder::List => None,
        };

        let mut tenancies = self.tenancies(id);
        tenancies.retain(|tenancy| Some(tenancy.dir) == shown_dir);
        Ok(answer(tenancies, in_the_way))
    }

    /// The term of a new tenancy: it lasts until this machine reboots, or until the process `pid`
    /// ends.
    async fn term_of(&self, pid: Option<u32>) -> Outcome<Term> {
        let mut term = Term {
            boot: self.base.host.boot(),
            process: None,
        };
        if let Some(pid) = pid {
            let start = self.base.host.start_of(pid).await;
            let Some(start) = start.context(|| format!("cannot look at process {pid}"))? else {
                bail!("pulsard sees no process {pid}")
            };
            term.process = Some((pid, start));
        }
        Ok(term)
    }

    /// Takes the tenancy of a directory. The tenancy is recorded for the directory's quota project,
    /// so this starts again if that project changes meanwhile.
    ///
    /// Returns the conflicting tenancies. An empty list means that this node has the directory.
    async fn take_directory(&self, name: &str, new: &Tenancy) -> Outcome<Vec<TenancyStatus>> {
        let (id, fs) = self.mounts.filesystem(name).await?;
        let what = || "cannot take the directory".to_owned();
        let mut project = fs.project_for_tenant(Ino(new.dir)).await.context(what)?;
        loop {
            let in_the_way = self.take_tenancy(id, project, new).await?;
            if !in_the_way.is_empty() {
                return Ok(in_the_way);
            }

            // A change of the quotas may have come between the look and the grant. No later one
            // passes the tenancy.
            let project_now = fs.project_for_tenant(Ino(new.dir)).await;
            match project_now {
                Ok(current) if current == project => return Ok(Vec::new()),
                Ok(_) | Err(FsError::Invalid(_)) => {
                    let release =
                        TenancyCommand::Release(new.node, Some(new.dir), new.user.clone());
                    self.end_tenancies(id, release).await?;
                }
                Err(_) => {}
            }

            project = project_now.context(what)?;
        }
    }

    /// Proposes a tenancy of a project, until the configuration has either that tenancy or
    /// conflicting ones.
    ///
    /// Returns the conflicting tenancies. An empty list means that the new one is granted.
    async fn take_tenancy(
        &self,
        id: FsId,
        project: u32,
        new: &Tenancy,
    ) -> Outcome<Vec<TenancyStatus>> {
        let is_granted = |own: &Tenancy| {
            own.has_tenant_of(new)
                && own.access == new.access
                && own.term == new.term
                && own.standing != TenancyStanding::Lost
        };
        loop {
            let config = self.base.config();
            let existing = config.snapshots_of(id).tenancies.of(project);
            if existing.iter().any(is_granted) {
                self.follow_revision(id).await;
                return Ok(Vec::new());
            }

            let others = config.in_the_way(id, project, new);
            if !others.is_empty() {
                return Ok(others
                    .into_iter()
                    .map(|other| self.describe_tenancy(&config, id, other))
                    .collect());
            }

            let take = command(id, TenancyCommand::Take(project, new.clone()));
            let mut after = (*config).clone();
            after.apply(&take);
            let outgrows_disks =
                !self.base.has_space_for(&after).await && self.base.has_space_for(&config).await;
            if outgrows_disks {
                bail!(
                    "the disks have no room for a further tenancy in their copy of the \
                     configuration; use disks of 4 GiB or more"
                );
            }
            self.base.propose(take).await?;
        }
    }

    /// Waits until this node's new commits obey the current tenancies, and flushes the earlier
    /// commits. It also returns if the file system is deleted.
    async fn follow_revision(&self, id: FsId) {
        let mut views = self.base.cluster.view();
        let catch_up = async {
            let disk = self.base.sld.disk(id);
            let revision = self.base.config().snapshots_of(id).revision;
            disk.catch_up(revision).await
        };
        tokio::select! {
            biased;
            _ = views.wait_for(|view| !view.config.filesystems.contains_key(&id)) => {}
            _ = catch_up => {}
        }
    }

    /// Commits a command that ends tenancies, and waits until this node obeys it. The node flushes
    /// first, so that none of its changes can reach the directory under the next tenant.
    async fn end_tenancies(&self, id: FsId, end: TenancyCommand) -> Outcome<()> {
        self.follow_revision(id).await;
        self.base.commit(command(id, end)).await?;
        self.follow_revision(id).await;
        Ok(())
    }

    /// Whether the machine has rebooted since a term began, or the process of the term has ended.
    async fn is_over(&self, term: Term) -> bool {
        if term.boot != self.base.host.boot() {
            return true;
        }
        let Some((pid, start)) = term.process else {
            return false;
        };

        // Another start time means that a new process has the same id. After a failed look, the
        // term lasts until the next one.
        let found = self.base.host.start_of(pid).await;
        found.is_ok_and(|found| found != Some(start))
    }

    /// The tenancies of this boot that other nodes have taken.
    fn lost_tenancies(&self, config: &Config, fs: FsId) -> Vec<LostTenancy> {
        let mut lost = Vec::new();
        for own in self.own_tenancies(config, fs) {
            let is_current = own.term.boot == self.base.host.boot();
            if is_current && own.standing == TenancyStanding::Lost {
                lost.push(LostTenancy {
                    fs,
                    dir: own.dir,
                    user: own.user.clone(),
                });
            }
        }
        lost
    }

    fn announce_loss(&self, lost: &LostTenancy, fs_name: &str) {
        let user = &lost.user;
        let text = format!(
            "another node has taken the directory of {user:?} in {fs_name}; changes there fail here"
        );
        self.base.events.warn(Kind::Lost, text);
    }

    /// Ends this node's tenancies for each of these terms that is over.
    async fn end_expired_terms(&self, id: FsId, terms: VecSet<Term>) {
        for term in terms {
            if self.is_over(term).await {
                // The cluster refuses this only if the file system is gone.
                let expire = TenancyCommand::Expire(self.base.cluster.local(), term);
                let _ = self.end_tenancies(id, expire).await;
            }
        }
    }

    /// Ends the tenancies whose terms are over, and reports lost ones, until the node stops.
    pub(super) async fn follow_tenancies(self: Arc<Self>) {
        let mut views = self.base.cluster.view();
        let mut announced = VecSet::new();
        loop {
            let view = views.borrow_and_update().clone();
            // No view tells of the end of a process, so those terms need polling.
            let mut has_process = false;

            if view.member {
                let mut lost = VecSet::new();
                for (id, info) in &view.config.filesystems {
                    for tenancy in self.lost_tenancies(&view.config, *id) {
                        let is_first = lost.insert(tenancy.clone());
                        if is_first && !announced.contains(&tenancy) {
                            self.announce_loss(&tenancy, &info.name);
                        }
                    }

                    let own = self.own_tenancies(&view.config, *id);
                    let terms = VecSet::from_iter(own.map(|own| own.term));
                    has_process |= terms.iter().any(|term| term.process.is_some());
                    self.end_expired_terms(*id, terms).await;
                }
                announced = lost;
            }
            tokio::select! {
                biased;
                changed = views.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(POLL_INTERVAL), if has_process => {}
            }
        }
    }
}

/// The answer to an order. It also says whether one of the listed tenancies of this node is fenced.
fn answer(tenancies: Vec<TenancyStatus>, in_the_way: Vec<TenancyStatus>) -> Answer {
    let is_fenced = tenancies
        .iter()
        .any(|tenancy| tenancy.is_here && tenancy.standing != TenancyStanding::Held);
    Answer::Tenancies(TenancyList {
        schema_version: SCHEMA_VERSION,
        tenancies,
        in_the_way,
        is_fenced,
    })
}
