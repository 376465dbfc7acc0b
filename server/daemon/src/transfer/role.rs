//! Admits the receiver of a replica, and changes the role of a file system.
//!
//! Invariants:
//! - A promoted file system takes only a stream that builds on its own later data. `--force` does
//!   not change that.
//! - A restricted login changes no role, except that its first stream makes an empty file system a
//!   replica.
//!
//! Excludes: the check of each commit (`fs`), and the return to the last whole state
//! (`pulsar replicate promote`).

use super::{Opened, socket};
use crate::control::transfer::{Applicant, RoleOrder};
use cluster::View;
use cluster::config::{Role, RoleChanges, SiteCommand, Snapshots};
use failure::{Context, Failure, Outcome, bail};
use node::Node;
use reports::answer::Answer;
use reports::replicas::{PROMOTED, RoleStatus, SiteReport, silence_s};
use reports::transfer::TransferReport;
use std::os::fd::OwnedFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The terms on which a receiver may write.
#[derive(Debug, PartialEq, Eq)]
enum Terms {
    /// The role stays.
    AsItIs,
    /// The file system becomes a replica, if all nodes know roles.
    NewReplica,
    /// It becomes a replica again, if it still equals the snapshot with this name.
    WayBack(String),
}

fn judge(all: &Snapshots, applicant: &Applicant) -> Result<Terms, &'static str> {
    let is_source =
        !all.replicas.is_empty() && !all.shown().any(|snapshot| snapshot.has_arrived_whole());
    match all.sites.role {
        Some(Role::Replica) => Ok(Terms::AsItIs),
        Some(Role::Promoting) => Err(PROMOTED),
        Some(Role::Promoted) => {
            let base = all.ways_back().find(|snapshot| {
                Some(snapshot.title.uuid) == applicant.base && !applicant.is_restricted
            });
            base.map(|base| Terms::WayBack(base.title.name.clone()))
                .ok_or(PROMOTED)
        }
        None if applicant.is_restricted && is_source => {
            Err("it is a source itself; run 'pulsar replicate demote' there first")
        }
        // A replication into its own source must not make that read-only.
        None if applicant
            .first
            .is_some_and(|first| all.shown().all(|snapshot| snapshot.title.uuid != first)) =>
        {
            Ok(Terms::NewReplica)
        }
        None => Ok(Terms::AsItIs),
    }
}

pub(super) fn roles(node: &Node) -> Vec<RoleStatus> {
    let config = node.config();
    let now = node.base.now();
    let roles = config.filesystems.iter().filter_map(|(id, info)| {
        let all = config.snapshots_of(*id);
        let whole = all.last_whole().map(|whole| &whole.title);
        Some(RoleStatus {
            fs: info.name.clone(),
            role: all.sites.role?,
            snapshot: whole.map(|whole| whole.name.clone()),
            received_s: whole.map(|whole| now.age_s(whole.taken)),
            is_silent: silence_s(all, &now).is_some(),
        })
    });
    roles.collect()
}

impl Opened {
    pub(super) fn uuid(&self) -> [u8; 16] {
        self.node
            .config()
            .filesystems
            .get(&self.id)
            .map(|info| info.uuid)
            .unwrap_or_default()
    }

    /// Makes the file system a replica, unless its role has changed since.
    pub(super) async fn demote(&self, seen: RoleChanges) -> Outcome<()> {
        if services::is_internal(&self.name) {
            bail!(
                "{} holds the state of the services, so it cannot be a replica",
                self.name
            );
        }
        self.node.base.until_member().await?;
        self.node
            .snapshots
            .change_sites(self.id, SiteCommand::Demote(seen))
            .await
    }

    async fn expect_streams(&self, every_s: Option<u64>) -> Outcome<()> {
        let all = self.snapshots();
        let is_news = all.sites.is_read_only() && all.as_replica.every_s != every_s;
        if is_news {
            self.node
                .snapshots
                .change_sites(self.id, SiteCommand::Expect(every_s))
                .await?;
        }
        Ok(())
    }

    async fn retire(&self) -> Outcome<String> {
        let name = &self.name;
        if !self.snapshots().sites.is_read_only() {
            bail!("{name} is no replica; run this at the site that has the copy");
        }

        self.expect_streams(None).await?;
        Ok(format!(
            "{name} keeps its files, and expects no further run until one arrives"
        ))
    }

    pub(super) async fn follow_role_order(
        &self,
        order: &RoleOrder,
        fd: Option<OwnedFd>,
    ) -> Outcome<Answer> {
        let all = self.snapshots();
        let name = &self.name;
        let is_admitted = match order {
            RoleOrder::Describe => {
                return Ok(Answer::Transfer(TransferReport::Site(SiteReport::of(
                    &self.uuid(),
                    &all,
                ))));
            }
            RoleOrder::Promote => {
                let text = format!("{name} is writable now, and refuses its old source");
                return Ok(Answer::done(
                    if self.node.snapshots.promote(self.id).await? {
                        text
                    } else {
                        String::new()
                    },
                ));
            }
            RoleOrder::Expect(every_s) => {
                self.expect_streams(Some(*every_s)).await?;
                return Ok(Answer::done(""));
            }
            RoleOrder::Retire => return self.retire().await.map(Answer::done),
            RoleOrder::MakeSpace(_) => return Ok(Answer::done("")),
            RoleOrder::Admit(applicant) => {
                match judge(&all, applicant).map_err(Failure::new)? {
                    Terms::AsItIs if all.sites.role.is_none() => return Ok(Answer::done("")),
                    Terms::AsItIs => {}
                    Terms::WayBack(base)
                        if !applicant.force
                            && self.differs(&(Some(base.clone()), None)).await? =>
                    {
                        bail!(
                            "it has changes since {base}; replicate them the other way, or run \
                             'pulsar replicate demote {name}' there"
                        );
                    }
                    Terms::NewReplica => {
                        self.demote(all.sites.changes).await?;
                        self.node.snapshots.set_default_schedule(self.id).await?;
                    }
                    Terms::WayBack(_) => self.demote(all.sites.changes).await?,
                }
                Role::Replica
            }
            RoleOrder::BeginPromotion => {
                if all.sites.role.is_none() && all.shown().any(|own| own.has_arrived_whole()) {
                    self.demote(all.sites.changes).await?;
                } else if !all.sites.is_read_only() {
                    bail!("{name} is no replica; 'pulsar replicate status' shows the roles");
                }
                self.node
                    .snapshots
                    .change_sites(self.id, SiteCommand::Refuse)
                    .await?;
                Role::Promoting
            }
        };
        self.admit(socket(fd)?, is_admitted)
            .map(|()| Answer::done("admitted"))
    }

    /// Lets the maker of a socket write while the file system keeps a role, and does not revert.
    fn admit(&self, mut socket: tokio::net::UnixStream, role: Role) -> Outcome<()> {
        let sites = self.snapshots().sites;
        if sites.role != Some(role) {
            bail!("{PROMOTED}");
        }

        let peer = socket
            .peer_cred()
            .context(|| "cannot identify the receiver".into())?;
        let process = peer
            .pid()
            .and_then(|process| u32::try_from(process).ok())
            .filter(|process| *process != 0);
        let process = process.ok_or_else(|| {
            Failure::new("the receiver of a replica must run in the daemon's process namespace")
        })?;
        let admission = self.fs.receivers().admit(process, sites.changes);
        let id = self.id;
        let mut views = self.node.cluster().view();
        let began = self.fs.disk().epoch();
        let has_reverted = move |view: &View| view.config.last_revert(id).abandons(began);
        let has_new_role =
            move |view: &View| view.config.snapshots_of(id).sites.changes != sites.changes;

        self.node.spawn(async move {
            let (mut input, mut output) = socket.split();
            let ousted = async {
                let _ = views
                    .wait_for(|view| has_new_role(view) || has_reverted(view))
                    .await;
                let why = if has_new_role(&views.borrow()) {
                    PROMOTED.to_owned()
                } else {
                    sld::DiskError::Reverted.to_string()
                };
                let _ = output.write_all(why.as_bytes()).await;
                let _ = output.shutdown().await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                _ = input.read_u8() => {}
                () = ousted => {}
            }
            drop(admission);
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::{Origin, Replica, SnapshotPoint, Title};

    fn with(role: Option<Role>, origins: &[Origin]) -> Snapshots {
        let mut all = Snapshots::default();
        for (number, origin) in (1..).zip(origins) {
            all.add(
                0,
                Title {
                    name: number.to_string(),
                    uuid: [number; 16],
                    taken: 0,
                    origin: origin.clone(),
                },
            );
        }

        all.sites.role = role;
        all.sites.since = SnapshotPoint(1);
        all
    }

    #[test]
    fn no_force_undoes_a_promotion() {
        let origins = [
            Origin::Received {
                dir: "/".into(),
                is_replica: true,
            },
            Origin::Replication("a1".into()),
        ];
        let mut all = with(Some(Role::Promoted), &origins);
        let from = |base, is_restricted| Applicant {
            base: Some([base; 16]),
            first: None,
            force: true,
            is_restricted,
        };
        assert_eq!(judge(&all, &from(1, false)), Err(PROMOTED));
        assert_eq!(judge(&all, &from(2, false)), Ok(Terms::WayBack("2".into())));
        assert_eq!(judge(&all, &from(2, true)), Err(PROMOTED));
        all.replicas.insert("a1".into(), Replica::default());
        assert_eq!(judge(&all, &from(2, false)), Err(PROMOTED));
    }

    #[test]
    fn only_new_copies_become_replicas() {
        let mut all = with(None, &[Origin::Replication("b2".into())]);
        let first = |sent| Applicant {
            first: Some([sent; 16]),
            ..Applicant::default()
        };
        let next = Applicant {
            base: Some([1; 16]),
            ..Applicant::default()
        };
        assert_eq!(
            [&first(9), &first(1), &next].map(|one| judge(&all, one)),
            [Terms::NewReplica, Terms::AsItIs, Terms::AsItIs].map(Ok)
        );

        all.replicas.insert("b2".into(), Replica::default());
        assert!(
            judge(
                &all,
                &Applicant {
                    is_restricted: true,
                    ..next
                }
            )
            .is_err()
        );
    }
}
