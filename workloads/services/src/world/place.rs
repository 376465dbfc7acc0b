//! Chooses the owner of each resource group. Every node computes the same choice, and the group's
//! lock decides every race.
//!
//! An owner keeps its group until it has a reason to yield. A free group goes to the best
//! candidate. The others follow one by one, in case that one does not act.

use super::World;
use super::lack::{Effect, Lack};
use crate::catalog::{Service, Term};
use crate::machine::Means;
use crate::messages::{Member, Orders, Progress, RunPermission};
use crate::name::Name;
use crate::reason::Reason;
use cluster::{FsId, NodeId, VecMap};
use reports::status::node_name;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long each candidate waits for the one before it.
const PATIENCE: Duration = Duration::from_secs(5);
/// The longest pause for an address whose server answers again.
const PAUSE_WHILE_HEALTHY: Duration = Duration::from_secs(1);
/// A service without a directory may use any file system, or none. So each stall excuses it, but
/// only for this long.
const STALL_MAX: Duration = Duration::from_secs(120);

impl World {
    /// Whether a resource group begins with an address alone, whose check passes on this node.
    pub(super) fn is_healthy(&self, node: NodeId, group: &Name) -> bool {
        let found = self
            .catalog
            .get(group)
            .and_then(|first| self.means(node).findings(first));
        found.is_some_and(|found| found.check == Some(Ok(())))
    }

    /// The node that a resource group has left for a move that has failed.
    fn origin(&self, group: &Name) -> Option<NodeId> {
        let order = self.catalog.moves.get(group)?;
        let record = self.records.get(group)?;
        order.from.filter(|_| {
            record.term == order.term.next()
                && record.progress.has_given_up
                && !record.progress.has_served
        })
    }

    /// The nodes that can take a resource group, the best one first. `loads` has the number of
    /// groups on each.
    pub(crate) fn candidates(&self, group: &Name, loads: &VecMap<NodeId, usize>) -> Vec<NodeId> {
        let Some(first) = self.catalog.active(group).next() else {
            return Vec::new();
        };

        let record = self.records.get(group);
        let failed = self.past_failures(group).nodes;
        let order = self
            .catalog
            .moves
            .get(group)
            .filter(|order| record.is_some_and(|record| record.term == order.term));
        let mut nodes: Vec<NodeId> = self
            .offers
            .keys()
            .copied()
            .filter(|node| self.fit(*node, group) > 0)
            .collect();

        nodes.sort_by_cached_key(|&node| {
            let chosen = order
                .and_then(|order| order.to)
                .or(self.origin(group))
                .or(self.awaited(group).map(|awaited| awaited.node));
            let is_left = order.is_some() && record.and_then(|record| record.node()) == Some(node);
            let sure = Reverse(self.reach(node, group, |effect| effect != Effect::Doubt));
            (
                chosen.is_some_and(|chosen| chosen != node),
                is_left,
                Reverse(self.fit(node, group)),
                !self.is_healthy(node, group),
                // A node that has failed its rehearsal gets the group only after another node has
                // failed.
                record
                    .is_none_or(|record| !record.progress.has_given_up)
                    .then_some(sure),
                failed.iter().position(|other| *other == node),
                sure,
                self.preference(node, &first.spec),
                loads.get(&node).copied(),
            )
        });
        nodes
    }

    /// The free resource groups that a node can take, each with how long the node must leave it to
    /// others.
    pub(crate) fn place(&self, node: NodeId) -> BTreeMap<Name, Duration> {
        let mut loads = VecMap::new();
        for (holder, _) in self.holders.values() {
            *loads.entry(*holder).or_default() += 1;
        }

        let mut waits = BTreeMap::new();
        // Some resource groups keep apart, so each choice must see the earlier ones. A node that
        // returns gets its own member of a troupe back.
        let mut planned = Cow::Borrowed(self);
        let mut free = Vec::from_iter(
            self.catalog
                .groups()
                .filter(|group| !self.holders.contains_key(*group)),
        );
        free.sort_by_key(|group| {
            self.awaited(group)
                .is_none_or(|awaited| !self.offers.contains_key(&awaited.node))
        });

        for group in free {
            let candidates = planned.candidates(group, &loads);
            let Some(best) = candidates.first() else {
                continue;
            };

            if self.catalog.is_member(group) || self.catalog.apart_from(group).next().is_some() {
                planned
                    .to_mut()
                    .holders
                    .insert(group.clone(), (*best, Term::default()));
            }

            let respite = self
                .awaited(group)
                .filter(|awaited| awaited.node != node)
                .map_or(Duration::ZERO, |awaited| awaited.time);
            *loads.entry(*best).or_default() += 1;

            let rank = (0..)
                .zip(&candidates)
                .find(|(_, candidate)| **candidate == node);
            waits.extend(rank.map(|(rank, _)| {
                (
                    group.clone(),
                    self.pause(group, *best) + respite + PATIENCE * rank,
                )
            }));
        }

        waits
    }

    /// How long a resource group stays free before its best candidate tries again.
    fn pause(&self, group: &Name, best: NodeId) -> Duration {
        let past = self.past_failures(group);
        if !past.nodes.contains(&best)
            || self
                .records
                .get(group)
                .is_none_or(|record| !record.progress.has_given_up)
        {
            return Duration::ZERO;
        }

        let repeats = past.terms.saturating_sub(past.nodes.len() as u32);
        let pause = crate::messages::pause_after(repeats);

        // A check that passes does not show that the start would work.
        let has_recovered = self.is_healthy(best, group)
            && !matches!(past.failures.last, Some((_, Reason::CannotStart(_))));
        if has_recovered {
            pause.min(PAUSE_WHILE_HEALTHY)
        } else {
            pause
        }
    }

    /// Whether an owner must give its resource group up. A node that could merely run more of it is
    /// no reason.
    fn must_yield(
        &self,
        group: &Name,
        (node, term): (NodeId, Term),
        means: &Means,
        progress: &Progress,
    ) -> bool {
        let runs = |service: &Service| {
            progress
                .members
                .get(&service.name)
                .is_some_and(|member| member.runs.is_some())
        };
        let can_keep = |service: &&Service| {
            let limit = if runs(service) {
                Effect::NoStart
            } else {
                Effect::NoGroup
            };
            self.lacks(node, means, service)
                .all(|lack| lack.effect(means) <= limit)
        };

        let kept = self.catalog.active(group).take_while(can_keep).count();
        // A node that has not looked at the newest services yet may lack the same things.
        let others = || {
            let is_informed = |other: &NodeId| {
                *other != node && self.means(*other).survey.edition >= self.catalog.basis(group)
            };
            self.offers.keys().copied().filter(is_informed)
        };
        let must_leave = match self.absence(node) {
            None => false,
            Some(_) if self.catalog.is_member(group) => true,
            Some(Lack::Standby) => self
                .others_for(group, node)
                .any(|able| others().any(|other| other == able)),
            Some(_) => others().any(|other| self.fit(other, group) >= kept),
        };

        let fails_check = progress
            .members
            .get(group)
            .is_some_and(|first| first.reason == Reason::FailsCheck);
        kept == 0
            || must_leave
            || self
                .catalog
                .moves
                .get(group)
                .is_some_and(|order| order.term == term)
            || self.must_give_way(node, group)
            || self.must_part(node, group)
            || self.catalog.active(group).nth(kept).is_some_and(runs)
                && others().any(|other| self.fit(other, group) > kept)
            || fails_check
                && others()
                    .any(|other| self.is_healthy(other, group) && self.fit(other, group) >= kept)
    }

    /// The orders of a resource group's owner, as far as other nodes can tell. `None` if it has no
    /// owner that stays.
    pub(crate) fn expected_orders(&self, group: &Name) -> Option<Orders> {
        let owner = *self.holders.get(group)?;
        let record = self.live(group)?;
        self.orders(group, owner, self.means(owner.0), &record.progress)
    }

    fn permission(&self, node: NodeId, means: &Means, service: &Service) -> RunPermission {
        if service.is_stopped {
            return RunPermission::Shut(Reason::Stopped);
        }

        let name = || node_name(&self.config, node);
        let permission =
            |lack: Lack| match (lack.effect(means), lack) {
                (Effect::None | Effect::Doubt | Effect::NoGroup, _) => None,
                (_, Lack::After(other)) => {
                    Some(RunPermission::Wait(Reason::WaitsFor(other.to_string())))
                }
                (_, Lack::Stray(other)) => Some(RunPermission::Wait(Reason::CannotStart(format!(
                    "{other} runs its unit"
                )))),
                (Effect::Waits | Effect::NoStart, lack) => Some(RunPermission::Wait(
                    Reason::CannotStart(format!("{} {lack}", name())),
                )),
                (Effect::NoRun, lack) => Some(RunPermission::Shut(Reason::CannotRunBeside(
                    format!("{}: {} {lack}", service.group, name()),
                ))),
            };

        self.lacks(node, means, service)
            .find_map(permission)
            .unwrap_or(RunPermission::Open)
    }

    /// The position of the first service of a resource group that follows a program.
    pub(crate) fn first_follower(&self, group: &Name) -> Option<usize> {
        self.catalog
            .services_in(group)
            .position(|service| service.spec.has_program())
            .map(|at| at + 1)
    }

    /// The orders of an owner for its supervisor. `None` if the owner must yield the resource
    /// group. The owner's own `means` decide, whatever the store says about them.
    pub(crate) fn orders(
        &self,
        group: &Name,
        (node, term): (NodeId, Term),
        means: &Means,
        progress: &Progress,
    ) -> Option<Orders> {
        if self.must_yield(group, (node, term), means, progress) {
            return None;
        }

        let member = |service: &Service| Member {
            name: service.name.clone(),
            edition: service.edition,
            permission: self.permission(node, means, service),
            spec: service.spec.clone(),
            mount: self.mount(means, service).ok().flatten(),
            born: service.born,
            phase: Default::default(),
            more_mounts: self.more_mounts(means, service).unwrap_or_default(),
            is_maintained: self.catalog.maintained.contains(group),
            reload: service.reload,
            term_lead: self.catalog.terms.lead(&service.name),
        };

        let failed = self.past_failures(group).nodes;
        let all = self.catalog.active(group).count();
        let has_tried_all = self
            .offers
            .keys()
            .all(|other| *other == node || failed.contains(other) || self.fit(*other, group) < all);
        let basis = self.catalog.basis(group);
        Some(Orders {
            term,
            edition: self.catalog.edition,
            basis,
            members: self.catalog.services_in(group).map(member).collect(),
            // A follower that fails everywhere must not keep the services before it down.
            stays_from: has_tried_all.then_some(1),
            spares_from: self.first_follower(group),
            late: self
                .records
                .get(group)
                .map(|record| record.late_before(basis))
                .unwrap_or_default(),
            stalled: BTreeSet::new(),
        })
    }

    /// See [`Orders::stalled`]. `held_up` has the longest wait in each file system.
    pub(crate) fn stalled(&self, group: &Name, held_up: &VecMap<FsId, Duration>) -> BTreeSet<Name> {
        let suffers = |service: &&Service| match service.filesystems().next() {
            Some(_) => service.filesystems().any(|fs| held_up.contains_key(&fs)),
            None => held_up.values().any(|time| *time < STALL_MAX),
        };
        self.catalog
            .services_in(group)
            .filter(suffers)
            .map(|service| service.name.clone())
            .collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::catalog::Move;
    use crate::catalog::tests::catalog;
    use crate::machine::{Findings, UnitFault};
    use crate::messages::{Condition, ServiceState};
    use crate::spec::{ROOT, Spec};
    use crate::world::{Offer, Record};
    use cluster::Incarnation;
    use std::sync::Arc;

    fn means(user: &str) -> Means {
        Means {
            allowed: vec![user.into()],
            ..Means::default()
        }
    }

    /// Three nodes that allow root. The third has the label `rack=c`.
    pub(crate) fn world(lines: &str) -> World {
        let mut config = reports::testing::three();
        config
            .placement
            .labels
            .insert(NodeId(3), [("rack".into(), "c".into())].into());

        let offers = (1..=3)
            .map(|id| {
                (
                    NodeId(id),
                    Offer {
                        life: Incarnation(1),
                        means: means(ROOT),
                        is_closing: false,
                    },
                )
            })
            .collect();

        World {
            config: Arc::new(config),
            catalog: catalog(lines).unwrap(),
            offers,
            ..World::default()
        }
    }

    fn a() -> Name {
        "a".parse().unwrap()
    }

    /// The resource groups that each node takes at once.
    fn taken(world: &World) -> Vec<String> {
        let at_once = |id| {
            world
                .place(NodeId(id))
                .into_iter()
                .filter(|(_, wait)| wait.is_zero())
                .map(|(group, _)| group.to_string())
        };
        (1..=3).map(|id| at_once(id).collect()).collect()
    }

    /// Lets the best candidate take the resource group `a`, and give up.
    fn fail_once(world: &mut World) -> u32 {
        let best = world.candidates(&a(), &VecMap::new())[0];
        let mut record: Record = world.records.remove(&a()).unwrap_or_default().succeed(
            (best, Incarnation(1)),
            &world.catalog,
            &a(),
        );
        record.progress.has_given_up = true;
        world.records.insert(a(), record);
        best.0
    }

    /// Lets a node hold the resource group `a` in a new term, and run these services.
    pub(crate) fn run_on(world: &mut World, node: u32, names: &[&str]) {
        let mut record: Record = world.records.remove(&a()).unwrap_or_default().succeed(
            (NodeId(node), Incarnation(1)),
            &world.catalog,
            &a(),
        );
        for name in names.iter().map(|name| name.parse().unwrap()) {
            let runs = world.catalog.get(&name).map(|service| service.edition);
            let condition = Condition {
                state: ServiceState::Running,
                reason: Reason::None,
                runs,
                starts: 1,
                inside: None,
            };
            record.progress.members.insert(name, condition);
        }

        world.holders.insert(a(), (NodeId(node), record.term));
        world.records.insert(a(), record);
    }

    /// Sets the findings of a node's rehearsal of `a`.
    pub(crate) fn find(world: &mut World, node: u32, found: Findings) {
        world
            .offers
            .get_mut(&NodeId(node))
            .unwrap()
            .means
            .findings
            .insert(a(), found);
    }

    pub(crate) fn fault() -> Findings {
        Findings {
            fault: Some("has no program".into()),
            ..Findings::default()
        }
    }

    #[test]
    fn nodes_with_failed_rehearsals_come_last() {
        let mut world = world("a");
        find(&mut world, 1, fault());
        assert_eq!([(); 3].map(|()| fail_once(&mut world)), [2, 3, 1]);
    }

    #[test]
    fn a_failed_start_leaves_a_doubt() {
        let mut world = world("a");
        let report = |world: &mut World, has_served: bool| {
            let record = world.records.get_mut(&a()).unwrap();
            let progress = Progress {
                takes_care: true,
                has_served,
                has_given_up: !has_served,
                ..record.progress.clone()
            };
            record.update(Progress {
                is_steady: has_served,
                ..progress
            });
        };
        for (node, has_served) in [(2, false), (3, false), (1, true)] {
            run_on(&mut world, node, &["a"]);
            report(&mut world, has_served);
        }

        let problem = world
            .lacks_standby(&world.catalog.services[0])
            .unwrap()
            .what;
        assert!(
            problem.contains("n2 has failed its last start"),
            "{problem}"
        );

        run_on(&mut world, 2, &["a"]);
        report(&mut world, true);
        assert_eq!(world.others_for(&a(), NodeId(2)).count(), 2);
    }

    #[test]
    fn a_standby_prefers_a_node_that_passes() {
        let mut world = world("a.on = 'n2, n1, n3'");
        assert_eq!(fail_once(&mut world), 2);
        for record in world.records.values_mut() {
            record.progress.has_served = true;
        }
        run_on(&mut world, 1, &["a"]);
        find(&mut world, 3, fault());
        world.catalog.standby.push(NodeId(1));
        assert_eq!(world.candidates(&a(), &VecMap::new()), [2, 3].map(NodeId));
    }

    #[test]
    fn no_move_leads_to_a_doubted_node() {
        let mut world = world("a");
        run_on(&mut world, 1, &["a"]);
        world.catalog.standby.push(NodeId(1));
        find(&mut world, 2, fault());
        assert!(world.expected_orders(&a()).is_none());

        world
            .records
            .get_mut(&a())
            .unwrap()
            .users
            .insert(a(), [("pg".into(), 105)].into());
        find(
            &mut world,
            3,
            Findings {
                users: Some([("pg".into(), 106)].into()),
                ..Findings::default()
            },
        );

        assert!(world.expected_orders(&a()).is_some());
        let problem = world
            .lacks_standby(&world.catalog.services[0])
            .unwrap()
            .what;
        assert!(
            problem.contains("n2 has no program, n3 does not give user pg the id 105"),
            "{problem}"
        );
    }

    #[test]
    fn a_stopped_dependency_prevents_a_move() {
        let mut world = world("a.after = 'b'\nb");
        run_on(&mut world, 1, &["a"]);
        assert_eq!(world.others_for(&a(), NodeId(1)).count(), 0);
        assert_eq!(
            world.expected_orders(&a()).unwrap().members[0].permission,
            RunPermission::Wait(Reason::WaitsFor("b".into()))
        );
    }

    #[test]
    fn a_foreign_stall_excuses_no_service() {
        let mut world = world("a\nb.with = 'a'");
        let home = |fs| crate::catalog::Home {
            fs: FsId(fs),
            mount: "/mnt".into(),
        };
        (
            world.catalog.services[0].home,
            world.catalog.services[0].more_homes,
        ) = (Some(home(1)), vec![home(2)]);

        let stalled = |(fs, seconds)| {
            let held_up = [(FsId(fs), Duration::from_secs(seconds))]
                .into_iter()
                .collect();
            String::from_iter(world.stalled(&a(), &held_up).iter().map(Name::as_str))
        };
        assert_eq!(
            [(1, 5), (2, 999), (3, 5), (3, 999)].map(stalled),
            ["ab", "a", "b", ""]
        );
    }

    #[test]
    fn groups_keep_apart() {
        let mut world = world("a.on = 'n1, n2'\nb.on = 'n1, n3'\nc.with = 'a'\nc.apart = 'b'");
        assert_eq!(taken(&world), ["a", "", "b"]);
        world
            .holders
            .insert("b".parse().unwrap(), (NodeId(1), Term(1)));
        run_on(&mut world, 1, &["a"]);
        assert!(
            world.expected_orders(&a()).is_none()
                && !world.must_part(NodeId(1), &"b".parse().unwrap())
        );
        assert!(
            catalog("a.apart = 'b'\nb.with = 'a'").is_err() && catalog("a.apart = 'b'").is_err()
        );
    }

    #[test]
    fn a_failed_move_returns() {
        let mut world = world("a");
        run_on(&mut world, 3, &[]);
        world.holders.clear();
        world.catalog.moves.insert(
            a(),
            Move {
                term: Term(1),
                to: Some(NodeId(2)),
                from: Some(NodeId(3)),
            },
        );

        assert_eq!(
            (fail_once(&mut world), taken(&world)),
            (2, ["", "", "a"].map(String::from).into())
        );
        world.records.get_mut(&a()).unwrap().progress.has_served = true;
        assert_eq!(taken(&world), ["a", "", ""], "a move leaves no rule behind");
    }

    #[test]
    fn a_returning_node_moves_no_healthy_service() {
        let mut world = world("a\nb.with = 'a'\nb.on = 'n1'");
        run_on(&mut world, 2, &["a"]);
        assert!(matches!(
            world.expected_orders(&a()).unwrap().members[1].permission,
            RunPermission::Shut(_)
        ));
        run_on(&mut world, 2, &["a", "b"]);
        assert!(
            world.expected_orders(&a()).is_none(),
            "the follower would have to stop"
        );
    }

    #[test]
    fn an_address_follows_the_healthy_node() {
        let mut world = world("a");
        for _ in 0..99 {
            fail_once(&mut world);
        }
        find(
            &mut world,
            3,
            Findings {
                check: Some(Ok(())),
                ..Findings::default()
            },
        );

        assert_eq!(world.place(NodeId(3))[&a()], PAUSE_WHILE_HEALTHY);
        run_on(&mut world, 1, &["a"]);
        assert!(world.expected_orders(&a()).is_some());
        for own in world
            .records
            .values_mut()
            .flat_map(|record| record.progress.members.values_mut())
        {
            own.reason = Reason::FailsCheck;
        }
        assert!(world.expected_orders(&a()).is_none());
    }

    #[test]
    fn groups_follow_preferences_then_loads() {
        assert_eq!(taken(&world("a\nb\nc\nd")), ["ad", "b", "c"]);
        assert_eq!(
            taken(&world("a.on = 'rack=c, n1'\nb.on = 'n3'\nc.with = 'b'")),
            ["", "", "ab"]
        );
    }

    #[test]
    fn members_keep_apart_and_await_their_node() {
        let mut world = world("a");
        let spec = crate::language::read(b"[troupe.t]\ncommand = 'x'\nreplicas = 2")
            .unwrap()
            .remove(0)
            .spec;
        world.catalog.services.clear();
        world
            .catalog
            .set(
                &a(),
                &Spec {
                    on: vec!["n1".into(), "n2".into(), "n3".into()],
                    ..spec
                },
                None,
            )
            .unwrap();

        assert_eq!(taken(&world), ["aa@1", "a@2", ""]);
        world
            .holders
            .extend([a(), a().part(1)].map(|group| (group, (NodeId(1), Term(1)))));
        world.records.insert(
            a().part(2),
            Record::default().succeed((NodeId(2), Incarnation(1)), &world.catalog, &a().part(2)),
        );
        world.offers.remove(&NodeId(2));
        assert_eq!(
            [1, 3].map(|node| world.place(NodeId(node)).into_values().next()),
            [None, Some(Duration::from_secs(30))]
        );
    }

    #[test]
    fn consent_names_users_or_root() {
        let mut world = world("a.user = 'www'\nb.user = 'www'\nb.ip = '::2'\nc.user = 'mail'");
        world.offers.retain(|node, _| node.0 == 2);
        for offer in world.offers.values_mut() {
            offer.means = means("www");
        }

        assert_eq!(taken(&world), ["", "a", ""]);
        assert!(
            world
                .why_not(NodeId(1), &world.catalog.services[0])
                .unwrap()
                .to_string()
                .contains("pulsar allow --add www")
        );
        assert_eq!(
            world.orders(
                &a(),
                (NodeId(2), Term(1)),
                &means("mail"),
                &Progress::default()
            ),
            None,
            "the store may lie"
        );
    }

    #[test]
    fn a_lost_mount_ends_the_term() {
        let mut world = world("a");
        world.catalog.services[0].home = Some(crate::catalog::Home {
            fs: cluster::FsId(1),
            mount: "/mnt".into(),
        });

        let runs = Condition {
            state: ServiceState::Running,
            reason: Default::default(),
            runs: Some(Default::default()),
            starts: 1,
            inside: None,
        };
        let progress = Progress {
            members: [(a(), runs)].into(),
            ..Progress::default()
        };
        let stays = |awaits_mounts| {
            world
                .orders(
                    &a(),
                    (NodeId(1), Term(1)),
                    &Means {
                        awaits_mounts,
                        ..means(ROOT)
                    },
                    &progress,
                )
                .is_some()
        };
        assert!(stays(true) && !stays(false));
    }

    #[test]
    fn no_unit_starts_beside_a_stray_one() {
        let mut world = world("a");
        world.catalog.services[0].spec.unit = Some("db.service".into());
        world.offers.get_mut(&NodeId(2)).unwrap().means.survey.units =
            [("db.service".into(), UnitFault::Active)].into();

        let orders = world.orders(
            &a(),
            (NodeId(1), Term(1)),
            &Means {
                has_systemd: true,
                ..means(ROOT)
            },
            &Progress::default(),
        );
        assert_eq!(
            orders.unwrap().members[0].permission,
            RunPermission::Wait(Reason::CannotStart("n2 runs its unit".into()))
        );

        world.offers.get_mut(&NodeId(1)).unwrap().means.has_systemd = true;
        let reason = world.state_of(&world.catalog.services[0]).reason;
        assert_eq!(reason.to_string(), "cannot start: n2 runs its unit");
    }

    #[test]
    fn a_shutdown_is_no_failure() {
        let mut world = world("a");
        fail_once(&mut world);
        for record in world.records.values_mut() {
            record.progress.is_leaving = true;
        }
        assert!(world.past_failures(&a()).nodes.is_empty());
    }

    #[test]
    fn failed_nodes_take_turns_within_a_minute() {
        let mut world = world("a");
        assert_eq!([(); 4].map(|()| fail_once(&mut world)), [1, 2, 3, 1]);
        assert_eq!(world.place(NodeId(2))[&a()], Duration::from_secs(2));
        for _ in 0..99 {
            fail_once(&mut world);
        }

        assert_eq!(world.place(NodeId(2))[&a()], Duration::from_secs(50));
        world.catalog.services[0].edition.0 += 1;
        assert_eq!(
            taken(&world),
            ["a", "", ""],
            "a change forgets the failures"
        );
    }

    #[test]
    fn a_move_ends_only_one_term() {
        let mut world = world("a.on = 'n1, n2, n3'");
        let stays = |world: &World, node, term| {
            world
                .orders(
                    &a(),
                    (NodeId(node), Term(term)),
                    &means(ROOT),
                    &Progress::default(),
                )
                .is_some()
        };

        world.records.insert(
            a(),
            Record::default().succeed((NodeId(1), Incarnation(1)), &world.catalog, &a()),
        );
        for (to, expected) in [(None, ["", "a", ""]), (Some(NodeId(3)), ["", "", "a"])] {
            world.catalog.moves.insert(
                a(),
                Move {
                    term: Term(1),
                    to,
                    from: Some(NodeId(1)),
                },
            );
            assert_eq!(taken(&world), expected);
        }

        assert!(!stays(&world, 1, 1) && stays(&world, 3, 2));
        world.catalog.standby.push(NodeId(3));
        assert!(!stays(&world, 3, 2));
        world.offers.retain(|node, _| node.0 == 3);
        assert!(stays(&world, 3, 2), "no other node could run it");
    }
}
