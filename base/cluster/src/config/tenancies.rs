//! Tenancies: the rights of nodes to use a directory with a quota, alone or with others.
//! `docs/internals/protocol.md` explains the fence.
//!
//! Invariants:
//! - No two tenancies conflict, unless one of them is lost.
//! - A node loses a tenancy only while it is down. So it knows of the loss before it gets a token
//!   again.
//! - Only the node itself ends its fence.
//! - Each command with an effect raises the revision of the snapshots. So no commit passes that was
//!   prepared for other tenancies.
//!
//! Excludes: the commit that the fence refuses (`fs`), and the unwritten changes that it drops
//! (`sld`).

use super::{Applied, Config, refuse};
use crate::VecMap;
use crate::ids::{FsId, NodeId};
use serde::{Deserialize, Serialize};

/// The maximum number of tenancies in one file system.
const TENANCIES_MAX: usize = 8192;
/// The maximum length of a user's name, in bytes.
const USER_BYTES_MAX: usize = 128;

/// Whom a tenancy keeps out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// Only those who want the directory for themselves.
    Shared,
    /// All other nodes.
    Exclusive,
    /// All other users, also those of the same node.
    Sole,
}

/// Whether a tenancy has had a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TenancyStanding {
    /// It has had none.
    Held,
    /// Another node took the directory while this one was down.
    Lost,
    /// The node has taken it again. Its programs may have read outdated data, so the fence stands
    /// until the user has ended them.
    Regained,
}

/// The run of a machine, or of a process, with which a tenancy ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term {
    /// Tells the boots of the machine apart.
    pub boot: u64,
    /// The id of the process, and the time of its start.
    pub process: Option<(u32, u64)>,
}

/// The right of one user on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenancy {
    /// The node that may use the directory.
    pub node: NodeId,
    /// The directory's inode.
    pub dir: u64,
    /// Tells the users of one node apart.
    pub user: String,
    /// Whom it keeps out.
    pub access: Access,
    /// Whether it has had a gap.
    pub standing: TenancyStanding,
    /// When it ends by itself.
    pub term: Term,
}

/// The tenancies of one file system, by the projects of their directories. No number of a project
/// returns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenancies(VecMap<u32, Vec<Tenancy>>);

/// See [`super::PoolCommand::Tenancies`]. Add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TenancyCommand {
    /// Grants a tenancy of a project, and evicts the nodes that are down. Ignored while others are
    /// [`Config::in_the_way`].
    Take(u32, Tenancy),
    /// Makes a node's regained tenancy of a directory a held one, for one user.
    Lift(NodeId, u64, String),
    /// Ends a node's tenancies of one directory or of all, for one user.
    Release(NodeId, Option<u64>, String),
    /// Ends all of a node's tenancies for a term.
    Expire(NodeId, Term),
}

impl Tenancy {
    /// Whether both belong to the same user of the same node.
    #[must_use]
    pub fn has_tenant_of(&self, other: &Tenancy) -> bool {
        (self.node, &self.user) == (other.node, &other.user)
    }

    fn is_from_before(&self, new: &Tenancy) -> bool {
        self.node == new.node && self.term.boot != new.term.boot
    }

    fn keeps_out(&self, new: &Tenancy) -> bool {
        let tolerated = if self.node == new.node {
            Access::Exclusive
        } else {
            Access::Shared
        };
        let counts = self.standing != TenancyStanding::Lost
            && !self.has_tenant_of(new)
            && !self.is_from_before(new);
        counts && self.access.max(new.access) > tolerated
    }
}

impl Tenancies {
    /// Whether no directory has one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All of them.
    pub fn all(&self) -> impl Iterator<Item = &Tenancy> {
        self.0.values().flatten()
    }

    /// The tenancies of a project.
    #[must_use]
    pub fn of(&self, project: u32) -> &[Tenancy] {
        self.0.get(&project).map_or(&[], Vec::as_slice)
    }

    /// Whether a node has one of a project.
    #[must_use]
    pub fn has(&self, node: NodeId, project: u32) -> bool {
        self.of(project).iter().any(|tenancy| tenancy.node == node)
    }

    /// Whether the programs of a node may change nothing in a project.
    #[must_use]
    pub fn fences(&self, node: NodeId, project: u32) -> bool {
        self.of(project)
            .iter()
            .any(|tenancy| tenancy.node == node && tenancy.standing != TenancyStanding::Held)
    }

    /// Whether a node keeps all others out of a project, and has no fence there.
    #[must_use]
    pub fn is_alone(&self, node: NodeId, project: u32) -> bool {
        self.of(project)
            .iter()
            .any(|tenancy| tenancy.node == node && tenancy.access > Access::Shared)
            && !self.fences(node, project)
    }

    /// Adds a tenancy that no live one keeps out. The nodes of the dead ones lose all that they
    /// have of the project.
    pub fn grant(&mut self, project: u32, new: Tenancy) {
        let all = self.0.entry(project).or_default();
        let evicted = Vec::from_iter(
            all.iter()
                .filter(|other| other.keeps_out(&new))
                .map(|other| other.node),
        );
        for other in all.iter_mut().filter(|other| evicted.contains(&other.node)) {
            other.standing = TenancyStanding::Lost;
        }

        all.retain(|other| !other.is_from_before(&new));
        let has_gap = all
            .iter()
            .any(|old| old.has_tenant_of(&new) && old.standing != TenancyStanding::Held);
        all.retain(|old| !old.has_tenant_of(&new));
        all.push(Tenancy {
            standing: if has_gap {
                TenancyStanding::Regained
            } else {
                TenancyStanding::Held
            },
            ..new
        });
    }

    fn end(&mut self, is_over: &dyn Fn(&Tenancy) -> bool) {
        self.0.retain(|_, all| {
            all.retain(|tenancy| !is_over(tenancy));
            !all.is_empty()
        });
    }
}

impl Config {
    /// The tenancies of nodes that are up, and that conflict with a new one.
    #[must_use]
    pub fn in_the_way(&self, fs: FsId, project: u32, new: &Tenancy) -> Vec<&Tenancy> {
        let all = self.snapshots_of(fs).tenancies.of(project).iter();
        all.filter(|other| {
            other.keeps_out(new) && self.nodes.get(&other.node).is_some_and(|node| node.up)
        })
        .collect()
    }

    /// A node that has left the cluster can release nothing.
    pub(super) fn forget_removed_tenants(&mut self) {
        for own in self.snapshots.values_mut() {
            own.tenancies
                .end(&|tenancy| !self.nodes.contains_key(&tenancy.node))
        }
    }

    pub(super) fn change_tenancies(
        &mut self,
        fs: FsId,
        command: &TenancyCommand,
    ) -> Result<(), Applied> {
        self.filesystem(fs)?;
        let mut all = self.snapshots_of(fs).tenancies.clone();
        match command {
            TenancyCommand::Take(_, new) if !(1..=USER_BYTES_MAX).contains(&new.user.len()) => {
                return Err(refuse(format!(
                    "the user of a tenancy needs a name of 1 to {USER_BYTES_MAX} bytes"
                )));
            }
            TenancyCommand::Take(_, new)
                if !self.nodes.get(&new.node).is_some_and(|node| node.up) =>
            {
                return Err(refuse(
                    "the cluster has declared this node dead; try again when it has returned",
                ));
            }
            TenancyCommand::Take(project, new)
                if !self.in_the_way(fs, *project, new).is_empty() => {}
            TenancyCommand::Take(project, new) => {
                all.grant(*project, new.clone());
                if all.all().count() > TENANCIES_MAX {
                    return Err(refuse(format!(
                        "a file system has at most {TENANCIES_MAX} tenancies; use a second one"
                    )));
                }
            }
            TenancyCommand::Lift(node, dir, user) => {
                let mut own = all.0.values_mut().flatten().filter(|tenancy| {
                    (tenancy.node, tenancy.dir, &tenancy.user) == (*node, *dir, user)
                });
                let own = own.rfind(|tenancy| tenancy.standing != TenancyStanding::Lost);
                own.ok_or_else(|| {
                    refuse("this node has lost the directory, or has never had it; take it first")
                })?
                .standing = TenancyStanding::Held;
            }
            TenancyCommand::Release(node, dir, user) => {
                all.end(&|tenancy| {
                    (tenancy.node, &tenancy.user) == (*node, user)
                        && dir.is_none_or(|dir| dir == tenancy.dir)
                });
            }
            TenancyCommand::Expire(node, term) => {
                all.end(&|tenancy| (tenancy.node, tenancy.term) == (*node, *term))
            }
        }

        if all != self.snapshots_of(fs).tenancies {
            let own = self.snapshots.entry(fs).or_default();
            own.tenancies = all;
            own.revision += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FsInfo, NodeInfo};
    use super::Access::{Exclusive, Shared, Sole};
    use super::TenancyCommand::{Expire, Lift, Release, Take};
    use super::TenancyStanding::{Held, Lost, Regained};
    use super::*;
    use crate::config::Level;

    const FS: FsId = FsId(1);
    const PROJECT: u32 = 5;
    const DIR: u64 = 70;

    fn config() -> Config {
        let info = FsInfo {
            name: "data".into(),
            uuid: [1; 16],
            copies: 1,
            mirrors: Vec::new(),
            formatted: true,
        };
        let nodes = (1..=3)
            .map(|node| {
                (
                    NodeId(node),
                    NodeInfo {
                        up: true,
                        ..NodeInfo::default()
                    },
                )
            })
            .collect();

        Config {
            level: Level::OWN,
            filesystems: [(FS, info)].into(),
            nodes,
            ..Config::default()
        }
    }

    fn tenancy(node: u32, user: &str, access: Access) -> Tenancy {
        Tenancy {
            node: NodeId(node),
            dir: DIR,
            user: user.into(),
            access,
            standing: Held,
            term: Term::default(),
        }
    }

    /// Returns the node and the standing of each tenancy afterwards.
    fn change(
        config: &mut Config,
        command: &TenancyCommand,
    ) -> Option<Vec<(u32, TenancyStanding)>> {
        config.change_tenancies(FS, command).ok()?;
        Some(
            config
                .snapshots_of(FS)
                .tenancies
                .all()
                .map(|tenancy| (tenancy.node.0, tenancy.standing))
                .collect(),
        )
    }

    fn take(
        config: &mut Config,
        node: u32,
        user: &str,
        access: Access,
    ) -> Vec<(u32, TenancyStanding)> {
        change(config, &Take(PROJECT, tenancy(node, user, access))).unwrap()
    }

    fn set_up(config: &mut Config, node: u32, up: bool) {
        config.nodes.get_mut(&NodeId(node)).unwrap().up = up;
    }

    #[test]
    fn the_stricter_access_decides() {
        let fits = |first, node, second| {
            let mut config = config();
            take(&mut config, 1, "a", first);
            take(&mut config, node, "b", second).len() == 2
        };
        let all = [Shared, Exclusive, Sole];
        assert_eq!(
            all.map(|a| all.map(|b| fits(a, 1, b))),
            [[true, true, false], [true, true, false], [false; 3]]
        );
        assert_eq!(
            all.map(|a| all.map(|b| fits(a, 2, b))),
            [[true, false, false], [false; 3], [false; 3]]
        );
    }

    #[test]
    fn the_fence_stands_until_its_lift() {
        let mut config = config();
        let lift = Lift(NodeId(1), DIR, "a".into());
        let is_fenced =
            |config: &Config| config.snapshots_of(FS).tenancies.fences(NodeId(1), PROJECT);
        take(&mut config, 1, "a", Exclusive);
        set_up(&mut config, 1, false);
        assert!(
            change(&mut config, &Take(PROJECT, tenancy(1, "late", Shared))).is_none()
                && !is_fenced(&config)
        );
        assert_eq!(take(&mut config, 2, "b", Shared), [(1, Lost), (2, Held)]);

        set_up(&mut config, 1, true);
        assert_eq!(take(&mut config, 1, "a", Exclusive), [(1, Lost), (2, Held)]);
        assert_eq!(
            change(&mut config, &Release(NodeId(2), None, "b".into())).unwrap(),
            [(1, Lost)]
        );
        assert!(change(&mut config, &lift).is_none() && is_fenced(&config));
        assert!(
            (0..2).all(|_| take(&mut config, 1, "a", Exclusive) == [(1, Regained)])
                && is_fenced(&config)
        );
        assert_eq!(take(&mut config, 2, "b", Shared), [(1, Regained)]);
        assert!(
            (0..2).all(|_| change(&mut config, &lift).unwrap() == [(1, Held)])
                && !is_fenced(&config)
        );
    }

    #[test]
    fn a_refused_tenant_evicts_nobody() {
        let mut config = config();
        take(&mut config, 1, "a", Shared);
        take(&mut config, 2, "b", Shared);
        set_up(&mut config, 1, false);
        let before = config.clone();
        take(&mut config, 3, "c", Exclusive);
        assert_eq!(config, before);
        assert_eq!(
            take(&mut config, 3, "c", Shared),
            [(1, Held), (2, Held), (3, Held)]
        );
    }

    #[test]
    fn boots_and_removals_end_tenancies() {
        let mut config = config();
        let term = Term {
            boot: 9,
            process: None,
        };
        take(&mut config, 1, "a", Sole);

        let later = Tenancy {
            term,
            ..tenancy(1, "b", Shared)
        };
        assert_eq!(
            change(&mut config, &Take(PROJECT, later)).unwrap(),
            [(1, Held)]
        );

        take(&mut config, 2, "c", Shared);
        assert_eq!(
            change(&mut config, &Expire(NodeId(1), Term::default()))
                .unwrap()
                .len(),
            2
        );

        config.nodes.remove(&NodeId(2));
        config.forget_removed_tenants();
        assert_eq!(change(&mut config, &Expire(NodeId(1), term)).unwrap(), []);
        assert!(config.snapshots_of(FS).tenancies.is_empty());
    }

    #[test]
    fn tenancies_have_a_section_of_their_own() {
        let mut config = config();
        assert!(
            ["", &"x".repeat(129)].iter().all(|user| change(
                &mut config,
                &Take(PROJECT, tenancy(1, user, Sole))
            )
            .is_none())
        );

        take(&mut config, 1, "a", Sole);
        let mut read = Config {
            filesystems: config.filesystems.clone(),
            nodes: config.nodes.clone(),
            ..Config::default()
        };
        read.read_sections(&config.append_sections(Vec::new()).unwrap())
            .unwrap();
        assert_eq!((read.snapshots_of(FS).revision, read), (1, config));
    }
}
