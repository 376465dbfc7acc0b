//! Chooses the owner of each seat. Every node computes the same choice, and the seat's lock decides every race.
//!
//! An owner keeps its seat until it has a reason to yield. A free seat goes to the best candidate. The others follow one by one, in
//! case that one does not act.

use super::catalog::{Service, Term};
use super::handover::Mark;
use super::world::{Offer, World};
use crate::messages::{Gate, Member, Mount, Orders, Progress};
use crate::spec::Spec;
use crate::{Means, Name, Trial, UnitFault};
use cluster::NodeId;
use node::report::status::node_name;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long each candidate waits for the one before it.
const PATIENCE: Duration = Duration::from_secs(5);

/// The reason of a node that may become eligible in a moment.
pub(crate) const TRIES_CRIU: &str = "is trying its CRIU";
/// The start of the reason of a node on which a checkpoint is of no use.
pub(crate) const OTHER_LIBRARY: &str = "has another version of";

/// Why a node cannot run a service. Each text continues a sentence about the node.
enum Lack {
    /// It cannot start the service.
    Start(String),
    /// It must not run it either.
    Run(String),
}

impl World {
    /// The place of the first entry in a service's `on` that selects a node.
    pub(crate) fn preference(&self, node: NodeId, spec: &Spec) -> Option<usize> {
        let (info, labels) = (self.config.nodes.get(&node)?, self.config.placement.labels.get(&node));
        let selects = |selector: &String| match selector.split_once('=') {
            Some((key, value)) => labels.and_then(|labels| labels.get(key)).is_some_and(|own| own == value),
            None => *selector == info.name,
        };
        if spec.on.is_empty() { Some(0) } else { spec.on.iter().position(selects) }
    }

    /// The mount of a service's directory on a node.
    fn mount(&self, means: &Means, service: &Service) -> Result<Option<Mount>, String> {
        let Some(home) = &service.home else { return Ok(None) };
        let Some(fs) = self.config.filesystems.get(&home.fs) else {
            return Err("cannot mount the file system of its directory, which is deleted".into());
        };
        let places = means.mounts.iter().filter(|(name, _)| *name == fs.name).map(|(_, dir)| dir);
        let all = places.clone().filter(|_| !means.awaits_mounts).cloned().collect();
        match places.max_by_key(|dir| **dir == home.mount) {
            None => Err(format!("has no writable mount of {}", fs.name)),
            Some(dir) if *dir != home.mount && service.spec.unit.is_some() => {
                Err(format!("mounts {} in another place, and a unit needs the same one", fs.name))
            }
            Some(dir) => Ok(Some(Mount { here: dir.clone(), expected: home.mount.clone(), all })),
        }
    }

    fn missing_label<'a>(&self, node: NodeId, service: &'a Service) -> Option<&'a String> {
        let key = service.spec.troupe.as_ref().filter(|_| service.is_member())?.spread.as_ref()?;
        self.config.placement.labels.get(&node).is_none_or(|labels| !labels.contains_key(key)).then_some(key)
    }

    fn lack(&self, node: NodeId, means: &Means, service: &Service) -> Option<Lack> {
        let user = service.spec.needs_consent_for();
        let why = if self.preference(node, &service.spec).is_none() {
            format!("is not selected by --on {}", service.spec.on.join(","))
        } else if !means.allows(user) {
            // The command replaces the node's list.
            let all = Vec::from_iter(means.allowed.iter().map(String::as_str).chain([user]));
            format!("does not allow {user} (run 'pulsar allow {}' there)", all.join(" "))
        } else if let Some(obstacle) = means.obstacle.as_ref().filter(|_| !service.is_resident()) {
            obstacle.clone()
        } else if let Some(key) = self.missing_label(node, service) {
            format!("has no label {key} (run 'pulsar node label')")
        } else if service.spec.unit.is_some() && !means.has_systemd {
            "runs no systemd".into()
        } else if let Err(why) = self.mount(means, service) {
            // The mounts of a new daemon appear a moment after its seats.
            return Some(if means.awaits_mounts { Lack::Start(why) } else { Lack::Run(why) });
        } else if means.survey.missing_users.contains(service.spec.user()) {
            return Some(Lack::Start(format!("has no user {}", service.spec.user())));
        } else if service.is_member() && means.survey.criu == Some(Trial::Running) {
            // The members should begin as clones, if they can.
            return Some(Lack::Start(TRIES_CRIU.into()));
        } else if service.spec.is_kept() {
            let is_other =
                |(path, known): &(&String, &String)| means.survey.libraries.get(*path).is_some_and(|own| own != *known);
            return Some(Lack::Start(match &means.survey.criu {
                None | Some(Trial::Running) => TRIES_CRIU.into(),
                Some(Trial::Failed(why)) => why.clone(),
                Some(Trial::Passed) => format!("{OTHER_LIBRARY} {:?}", self.libraries(service).find(is_other)?.0),
            }));
        } else {
            let (unit, fault) = means.survey.units.get_key_value(service.spec.unit.as_ref()?)?;
            return Some(Lack::Start(fault.describe(unit)));
        };
        Some(Lack::Run(why))
    }

    /// Why a node takes no seat at all.
    fn absence(&self, node: NodeId) -> Option<&'static str> {
        match self.config.nodes.get(&node) {
            None => Some("has left the cluster"),
            Some(info) if !info.up => Some("is down"),
            Some(info) if info.leaving => Some("is leaving the cluster"),
            _ if self.catalog.standby.contains(&node) => Some("is on standby"),
            _ if self.offers.get(&node).is_some_and(Offer::is_stopping) => Some("is stopping"),
            _ => None,
        }
    }

    /// Why a node cannot take a service now, as the end of a sentence about the node.
    pub(crate) fn why_not(&self, node: NodeId, service: &Service) -> Option<String> {
        let own = self.absence(node).map(str::to_owned).or_else(|| {
            let nothing = Means::default();
            let (Lack::Start(why) | Lack::Run(why)) =
                self.lack(node, self.offers.get(&node).map_or(&nothing, |offer| &offer.means), service)?;
            Some(why)
        });
        let rival = || {
            let rival = self.rivals(node, service).next()?;
            let verb = if self.holder(&rival.seat) == Some(node) { "already runs" } else { "has the same label as" };
            Some(format!("{verb} {}", rival.title()))
        };
        own.or_else(rival).or_else(|| Some(format!("must wait until {} stops the unit", self.stray_node(service)?)))
    }

    /// The other members of a troupe that run on this node, or under its label.
    fn rivals<'a>(&'a self, node: NodeId, member: &'a Service) -> impl Iterator<Item = &'a Service> {
        let key = member.spec.troupe.as_ref().and_then(|troupe| troupe.spread.as_ref());
        let label = move |node| self.config.placement.labels.get(&node)?.get(key?);
        let is_close = move |other: NodeId| other == node || label(other).is_some() && label(other) == label(node);
        let whole = member.is_member().then(|| member.name.whole());
        let is_sibling = move |other: &&Service| {
            whole.is_some() && other.is_member() && other.name != member.name && Some(other.name.whole()) == whole
        };
        self.catalog.services.iter().filter(is_sibling).filter(move |other| self.holder(&other.seat).is_some_and(is_close))
    }

    /// The node whose death has freed a member's seat, and how long the other nodes leave the seat to it.
    fn awaited(&self, seat: &Name) -> Option<(NodeId, Duration)> {
        let troupe = self.catalog.get(seat).filter(|service| service.is_member())?.spec.troupe.as_ref()?;
        Some((self.records.get(seat).filter(|record| record.mark != Mark::Released)?.node()?, troupe.replace_after))
    }

    /// The name of a node that runs a service's unit outside the cluster's control.
    pub(crate) fn stray_node(&self, service: &Service) -> Option<String> {
        let unit = service.spec.unit.as_ref()?;
        let mut selected = self.offers.iter().filter(|(node, _)| self.preference(**node, &service.spec).is_some());
        let (node, _) = selected.find(|(_, offer)| offer.means.survey.units.get(unit) == Some(&UnitFault::Active))?;
        Some(node_name(&self.config, *node))
    }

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
    pub(crate) fn candidates(&self, seat: &Name, loads: &BTreeMap<NodeId, usize>) -> Vec<NodeId> {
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
        let mut loads = BTreeMap::new();
        self.holders.values().for_each(|(holder, _)| *loads.entry(*holder).or_default() += 1);
        let mut waits = BTreeMap::new();
        // The members of a troupe keep apart, so each choice must see the earlier ones. A node that returns gets its own member back.
        let (mut planned, mut free) =
            (Cow::Borrowed(self), Vec::from_iter(self.catalog.seats().filter(|seat| !self.holders.contains_key(*seat))));
        free.sort_by_key(|seat| self.awaited(seat).is_none_or(|(last, _)| !self.offers.contains_key(&last)));
        for seat in free {
            let candidates = planned.candidates(seat, &loads);
            let Some(best) = candidates.first() else { continue };
            if self.catalog.get(seat).is_some_and(Service::is_member) {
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
        let can_run = |service: &&Service| match self.lack(node, means, service) {
            Some(Lack::Start(_)) => runs(service),
            lack => lack.is_none(),
        };
        let fit = self.catalog.active(seat).take_while(can_run).count();
        // A node that has not looked at the newest services yet may lack the same things.
        let others =
            self.offers.iter().filter(|(other, offer)| **other != node && offer.means.survey.edition >= self.catalog.basis(seat));
        let best = others.map(|(other, _)| self.fit(*other, seat)).max().unwrap_or(0);
        let is_moved = self.catalog.moves.get(seat).is_some_and(|order| order.term == term);
        // The troupe does without a member for a while. Of two members that have raced for one place, the first one stays.
        let gives_way = |own: &Service| self.absence(node).is_some() || self.rivals(node, own).any(|other| other.name < own.name);
        if fit == 0
            || best > fit
            || self.catalog.get(seat).filter(|own| own.is_member()).is_some_and(gives_way)
            || best == fit && self.absence(node).is_some()
            || is_moved
        {
            return None;
        }
        let name = node_name(&self.config, node);
        let member = |service: &Service| {
            let awaited =
                service.spec.after.iter().find(|other| !self.catalog.parts(other).all(|part| self.is_ready(&part.name)));
            let gate = match (self.lack(node, means, service), awaited) {
                _ if service.is_stopped => Gate::Shut("is stopped".into()),
                (Some(Lack::Run(why)), _) => Gate::Shut(format!("cannot run beside {seat}: {name} {why}")),
                (Some(Lack::Start(why)), _) => Gate::Wait(format!("cannot start: {name} {why}")),
                (None, Some(other)) => Gate::Wait(format!("waits for {other}")),
                (None, None) => self
                    .stray_node(service)
                    .map_or(Gate::Open, |other| Gate::Wait(format!("cannot start: {other} runs its unit"))),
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
    use crate::groups::catalog::Move;
    use crate::groups::catalog::tests::catalog;
    use crate::groups::world::Record;
    use crate::messages::{Condition, ServiceState};
    use crate::spec::ROOT;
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
        let best = world.candidates(&a(), &BTreeMap::new())[0];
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
        assert!(world.why_not(NodeId(1), &world.catalog.services[0]).unwrap().contains("pulsar allow www"));
        assert_eq!(world.orders(&a(), (NodeId(2), Term(1)), &means("mail"), &Progress::default()), None, "the store may lie");
    }

    #[test]
    fn a_lost_mount_ends_the_term() {
        let mut world = world("a");
        world.catalog.services[0].home = Some(crate::groups::catalog::Home { fs: cluster::FsId(1), mount: "/mnt".into() });
        let runs = Condition {
            state: ServiceState::Running,
            reason: String::new(),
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
        assert_eq!(orders.unwrap().members[0].gate, Gate::Wait("cannot start: n2 runs its unit".into()));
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
