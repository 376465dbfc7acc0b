//! Chooses the owner of each seat. Every node computes the same choice, and the seat's lock decides every race.
//!
//! An owner keeps its seat until it has a reason to yield. A free seat goes to the best candidate. The others follow one by one, in
//! case that one does not act.

use super::catalog::{Service, Term};
use super::world::World;
use crate::messages::{Gate, Member, Orders, Progress};
use crate::reason::Reason;
use crate::{Means, Name};
use cluster::{NodeId, VecMap};
use node::report::status::node_name;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long each candidate waits for the one before it.
const PATIENCE: Duration = Duration::from_secs(5);

impl World {
    /// The number of a seat's services that a node could run, from the first one on.
    pub(crate) fn fit(&self, node: NodeId, seat: &Name) -> usize {
        self.catalog.active(seat).take_while(|service| self.why_not(node, service).is_none()).count()
    }

    /// The nodes beside this one that could run all of a seat.
    pub(crate) fn others_for<'a>(&'a self, seat: &'a Name, node: NodeId) -> impl Iterator<Item = NodeId> {
        let all = self.catalog.active(seat).count();
        self.offers.keys().copied().filter(move |other| *other != node && self.fit(*other, seat) == all)
    }

    /// The nodes that can take a seat, the best one first. `loads` has the number of seats on each.
    pub(crate) fn candidates(&self, seat: &Name, loads: &VecMap<NodeId, usize>) -> Vec<NodeId> {
        let Some(first) = self.catalog.active(seat).next() else { return Vec::new() };
        let (record, failed) = (self.records.get(seat), self.history(seat).nodes);
        let order = self.catalog.moves.get(seat).filter(|order| record.is_some_and(|record| record.term == order.term));
        let mut nodes: Vec<NodeId> = self.offers.keys().copied().filter(|node| self.fit(*node, seat) > 0).collect();
        nodes.sort_by_cached_key(|&node| {
            let is_passed_over = order.is_some_and(|order| order.to.is_some_and(|to| to != node));
            let is_left = order.is_some() && record.and_then(|record| record.node()) == Some(node);
            let failure = failed.iter().position(|other| *other == node);
            (
                Reverse(self.fit(node, seat)),
                is_passed_over || self.awaited(seat).is_some_and(|(last, _)| last != node),
                is_left,
                failure,
                self.preference(node, &first.spec),
                loads.get(&node).copied(),
            )
        });
        nodes
    }

    /// The free seats that a node can take, each with how long the node must leave it to others.
    pub(crate) fn place(&self, node: NodeId) -> BTreeMap<Name, Duration> {
        let mut loads = VecMap::new();
        self.holders.values().for_each(|(holder, _)| *loads.entry(*holder).or_default() += 1);
        let mut waits = BTreeMap::new();
        // The members of a troupe keep apart, so each choice must see the earlier ones. A node that returns gets its own member back.
        let (mut planned, mut free) =
            (Cow::Borrowed(self), Vec::from_iter(self.catalog.seats().filter(|seat| !self.holders.contains_key(*seat))));
        free.sort_by_key(|seat| self.awaited(seat).is_none_or(|(last, _)| !self.offers.contains_key(&last)));
        for seat in free {
            let candidates = planned.candidates(seat, &loads);
            let Some(best) = candidates.first() else { continue };
            if self.catalog.is_member(seat) {
                planned.to_mut().holders.insert(seat.clone(), (*best, Term::default()));
            }
            let respite = self.awaited(seat).filter(|(last, _)| *last != node).map_or(Duration::ZERO, |(_, time)| time);
            *loads.entry(*best).or_default() += 1;
            let rank = (0..).zip(&candidates).find(|(_, candidate)| **candidate == node);
            waits.extend(rank.map(|(rank, _)| (seat.clone(), self.pause(seat, *best) + respite + PATIENCE * rank)));
        }
        waits
    }

    /// How long a seat stays free before its best candidate tries again.
    fn pause(&self, seat: &Name, best: NodeId) -> Duration {
        let history = self.history(seat);
        if !history.nodes.contains(&best) || self.records.get(seat).is_none_or(|record| !record.progress.has_given_up) {
            return Duration::ZERO;
        }
        let repeats = history.terms.saturating_sub(history.nodes.len() as u32);
        crate::programs::keeper::pause_after(repeats)
    }

    /// The orders of an owner for its keeper. `None` if the owner must yield the seat. The owner's own `means` decide, whatever the
    /// store says about them.
    pub(crate) fn orders(&self, seat: &Name, (node, term): (NodeId, Term), means: &Means, progress: &Progress) -> Option<Orders> {
        let runs = |service: &Service| progress.members.get(&service.name).is_some_and(|member| member.runs.is_some());
        let can_run =
            |service: &&Service| self.lack(node, means, service).is_none_or(|lack| lack.spares_running(means) && runs(service));
        let fit = self.catalog.active(seat).take_while(can_run).count();
        // A node that has not looked at the newest services yet may lack the same things.
        let others =
            self.offers.iter().filter(|(other, offer)| **other != node && offer.means.survey.edition >= self.catalog.basis(seat));
        let best = others.map(|(other, _)| self.fit(*other, seat)).max().unwrap_or(0);
        let is_moved = self.catalog.moves.get(seat).is_some_and(|order| order.term == term);
        let can_leave = best == fit || self.catalog.is_member(seat);
        if fit == 0 || best > fit || is_moved || can_leave && self.absence(node).is_some() || self.must_give_way(node, seat) {
            return None;
        }
        let name = node_name(&self.config, node);
        let member = |service: &Service| {
            let awaited =
                service.spec.after.iter().find(|other| !self.catalog.parts(other).all(|part| self.is_ready(&part.name)));
            let gate = match (self.lack(node, means, service), awaited) {
                _ if service.is_stopped => Gate::Shut(Reason::Stopped),
                (Some(lack), _) if lack.spares_running(means) => Gate::Wait(Reason::CannotStart(format!("{name} {lack}"))),
                (Some(lack), _) => Gate::Shut(Reason::CannotRunBeside(format!("{seat}: {name} {lack}"))),
                (None, Some(other)) => Gate::Wait(Reason::WaitsFor(other.to_string())),
                (None, None) => self
                    .stray_node(service)
                    .map_or(Gate::Open, |other| Gate::Wait(Reason::CannotStart(format!("{other} runs its unit")))),
            };
            let mount = self.mount(means, service).ok().flatten();
            Member {
                name: service.name.clone(),
                edition: service.edition,
                gate,
                spec: service.spec.clone(),
                mount,
                born: service.born,
                phase: Default::default(),
            }
        };
        let members = self.catalog.group(seat).map(member).collect();
        let failed = self.history(seat).nodes;
        let has_tried_all = self.others_for(seat, node).all(|other| failed.contains(&other));
        // A follower that fails everywhere must not keep the services before it down.
        let stays_from = has_tried_all.then_some(1);
        Some(Orders { term, edition: self.catalog.edition, basis: self.catalog.basis(seat), members, stays_from })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::UnitFault;
    use crate::groups::catalog::Move;
    use crate::groups::catalog::tests::catalog;
    use crate::groups::world::{Offer, Record};
    use crate::messages::{Condition, ServiceState};
    use crate::spec::{ROOT, Spec};
    use cluster::Incarnation;
    use std::sync::Arc;

    fn means(user: &str) -> Means {
        Means { allowed: vec![user.into()], ..Means::default() }
    }

    /// Three nodes that allow root. The third has the label `rack=c`.
    pub(crate) fn world(lines: &str) -> World {
        let mut config = node::testing::three();
        config.placement.labels.insert(NodeId(3), [("rack".into(), "c".into())].into());
        let offers =
            (1..=3).map(|id| (NodeId(id), Offer { life: Incarnation(1), means: means(ROOT), is_closing: false })).collect();
        World { config: Arc::new(config), catalog: catalog(lines).unwrap(), offers, ..World::default() }
    }

    fn a() -> Name {
        "a".parse().unwrap()
    }

    /// The seats that each node takes at once.
    fn taken(world: &World) -> Vec<String> {
        let at_once =
            |id| world.place(NodeId(id)).into_iter().filter(|(_, wait)| wait.is_zero()).map(|(seat, _)| seat.to_string());
        (1..=3).map(|id| at_once(id).collect()).collect()
    }

    /// Lets the best candidate take the seat `a`, and give up.
    fn fail_once(world: &mut World) -> u32 {
        let best = world.candidates(&a(), &VecMap::new())[0];
        let mut record: Record =
            world.records.remove(&a()).unwrap_or_default().succeed((best, Incarnation(1)), &world.catalog, &a());
        record.progress.has_given_up = true;
        world.records.insert(a(), record);
        best.0
    }

    #[test]
    fn seats_follow_preferences_then_loads() {
        assert_eq!(taken(&world("a\nb\nc\nd")), ["ad", "b", "c"]);
        assert_eq!(taken(&world("a.on = 'rack=c, n1'\nb.on = 'n3'\nc.with = 'b'")), ["", "", "ab"]);
    }

    #[test]
    fn members_keep_apart_and_await_their_node() {
        let mut world = world("a");
        let spec = crate::language::read(b"[troupe.t]\ncommand = 'x'\nreplicas = 2").unwrap().remove(0).spec;
        world.catalog.services.clear();
        world.catalog.set(&a(), &Spec { on: vec!["n1".into(), "n2".into(), "n3".into()], ..spec }, None).unwrap();
        assert_eq!(taken(&world), ["aa@1", "a@2", ""]);
        world.holders.extend([a(), a().part(1)].map(|seat| (seat, (NodeId(1), Term(1)))));
        world.records.insert(a().part(2), Record::default().succeed((NodeId(2), Incarnation(1)), &world.catalog, &a().part(2)));
        world.offers.remove(&NodeId(2));
        assert_eq!([1, 3].map(|node| world.place(NodeId(node)).into_values().next()), [None, Some(Duration::from_secs(30))]);
    }

    #[test]
    fn consent_names_users_or_root() {
        let mut world = world("a.user = 'www'\nb.user = 'www'\nb.ip = '::2'\nc.user = 'mail'");
        world.offers.retain(|node, _| node.0 == 2);
        world.offers.values_mut().for_each(|offer| offer.means = means("www"));
        assert_eq!(taken(&world), ["", "a", ""]);
        assert!(world.why_not(NodeId(1), &world.catalog.services[0]).unwrap().to_string().contains("pulsar allow --add www"));
        assert_eq!(world.orders(&a(), (NodeId(2), Term(1)), &means("mail"), &Progress::default()), None, "the store may lie");
    }

    #[test]
    fn a_lost_mount_ends_the_term() {
        let mut world = world("a");
        world.catalog.services[0].home = Some(crate::groups::catalog::Home { fs: cluster::FsId(1), mount: "/mnt".into() });
        let runs = Condition {
            state: ServiceState::Running,
            reason: Default::default(),
            runs: Some(Default::default()),
            starts: 1,
            inside: None,
        };
        let progress = Progress { members: [(a(), runs)].into(), ..Progress::default() };
        let stays = |awaits_mounts| {
            world.orders(&a(), (NodeId(1), Term(1)), &Means { awaits_mounts, ..means(ROOT) }, &progress).is_some()
        };
        assert!(stays(true) && !stays(false));
    }

    #[test]
    fn no_unit_starts_beside_a_stray_one() {
        let mut world = world("a");
        world.catalog.services[0].spec.unit = Some("db.service".into());
        world.offers.get_mut(&NodeId(2)).unwrap().means.survey.units = [("db.service".into(), UnitFault::Active)].into();
        let orders = world.orders(&a(), (NodeId(1), Term(1)), &Means { has_systemd: true, ..means(ROOT) }, &Progress::default());
        assert_eq!(orders.unwrap().members[0].gate, Gate::Wait(Reason::CannotStart("n2 runs its unit".into())));
    }

    #[test]
    fn a_shutdown_is_no_failure() {
        let mut world = world("a");
        fail_once(&mut world);
        world.records.values_mut().for_each(|record| record.progress.is_leaving = true);
        assert!(world.history(&a()).nodes.is_empty());
    }

    #[test]
    fn failed_nodes_take_turns_within_a_minute() {
        let mut world = world("a");
        assert_eq!([(); 4].map(|()| fail_once(&mut world)), [1, 2, 3, 1]);
        assert_eq!(world.place(NodeId(2))[&a()], Duration::from_secs(2));
        (0..99).for_each(|_| _ = fail_once(&mut world));
        assert_eq!(world.place(NodeId(2))[&a()], Duration::from_secs(50));
        world.catalog.services[0].edition.0 += 1;
        assert_eq!(taken(&world), ["a", "", ""], "a change forgets the failures");
    }

    #[test]
    fn a_move_ends_only_one_term() {
        let mut world = world("a.on = 'n1, n2, n3'");
        let stays = |world: &World, node, term| {
            world.orders(&a(), (NodeId(node), Term(term)), &means(ROOT), &Progress::default()).is_some()
        };
        world.records.insert(a(), Record::default().succeed((NodeId(1), Incarnation(1)), &world.catalog, &a()));
        for (to, expected) in [(None, ["", "a", ""]), (Some(NodeId(3)), ["", "", "a"])] {
            world.catalog.moves.insert(a(), Move { term: Term(1), to });
            assert_eq!(taken(&world), expected);
        }
        assert!(!stays(&world, 1, 1) && stays(&world, 3, 2));
        world.catalog.standby.push(NodeId(3));
        assert!(!stays(&world, 3, 2));
        world.offers.retain(|node, _| node.0 == 3);
        assert!(stays(&world, 3, 2), "no other node could run it");
    }
}
