//! Waits until the owners have acted on a change, and says why if they never will.

use crate::base::Services;
use crate::base::answers::{Answers, Pace};
use crate::catalog::find::find;
use crate::catalog::kind::GroupKind;
use crate::catalog::{Catalog, Edition, Service, Term};
use crate::handover::Mark;
use crate::machine::Part;
use crate::messages::ServiceState;
use crate::name::Name;
use crate::reason::Reason;
use crate::spec::Kind;
use crate::world::World;
use crate::world::lack::{Effect, Lack};
use cluster::NodeId;
use failure::{Failure, Outcome};
use reports::status::node_name;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A command gives up after a service has been hopeless for this long. A node that restarts has no
/// offer for a moment.
const HOPELESS: Duration = Duration::from_secs(1);
/// The time for a fail-over, which a command allows beyond those of the services.
pub(crate) const SLACK: Duration = Duration::from_secs(20);
/// The number of lines that a failed command shows from a service's log.
const LINES: usize = 10;
/// Begins the last line of such a command.
const KEEPS_TRYING: &str = "the cluster keeps trying";

impl World {
    pub(crate) fn groups_of(&self, node: NodeId) -> impl Iterator<Item = &Name> {
        self.holders
            .iter()
            .filter(move |(_, (holder, _))| *holder == node)
            .map(|(group, _)| group)
    }

    /// Says where a service runs. The first part speaks for all.
    fn whereabouts(&self, service: &Service) -> Option<String> {
        let holders = self
            .catalog
            .parts(&service.name)
            .filter_map(|part| self.holder(&part.group));
        let nodes = Vec::from_iter(
            BTreeSet::from_iter(holders)
                .into_iter()
                .map(|node| node_name(&self.config, node)),
        );
        let line = match (self.status_of(service).state, self.trouble(service)) {
            _ if self.awaits_promotion(service) => self.describe_prepared(service),
            _ if self.catalog.maintained.contains(&service.group) => {
                format!("{} is in maintenance on {}", service.name, nodes.join(", "))
            }
            (ServiceState::Done, _) => format!(
                "{0} is done; 'pulsar ha start {0} --anew' runs it again",
                service.name
            ),
            (_, Some(why)) => format!(
                "{} runs on {}\nwarning: its checkpoints fail: {why}",
                service.name,
                nodes.join(", ")
            ),
            _ => format!("{} runs on {}", service.name, nodes.join(", ")),
        };
        (service.name.index() == 0).then_some(line)
    }

    /// Nothing reports the lacks of such a service until the promotion, so the command names them.
    fn describe_prepared(&self, service: &Service) -> String {
        let name = &service.name;
        let line = format!("{name} {}", self.state_of(service).reason);
        let is_prepared = |node: &NodeId| {
            let lack = self.why_not(*node, service);
            matches!(lack, None | Some(Lack::Mount(_) | Lack::After(_)))
        };

        if self.offers.keys().any(is_prepared) {
            return line;
        }
        let why = self.refusals(service).join(", ");
        format!("{line}\nwarning: no node could start it then: {why}")
    }

    /// Whether a service is ready, and will stay where it is.
    fn has_arrived(&self, service: &Service) -> bool {
        let is_up = if self.catalog.maintained.contains(&service.group) {
            self.state_of(service).reason == Reason::Maintained
        } else {
            let addresses = self
                .live(&service.group)
                .and_then(|record| record.progress.addresses.get(&service.name));
            self.is_ready(&service.name)
                && addresses.is_none_or(|addresses| *addresses == service.spec.ip)
        };
        is_up
            && self
                .expected_orders(&service.group)
                .is_some_and(|orders| orders.keeps(&service.name))
    }

    /// Whether a start of a service is under way, even if an earlier one has failed.
    pub(crate) fn is_starting(&self, service: &Service) -> bool {
        let member = self
            .live(&service.group)
            .and_then(|record| record.progress.members.get(&service.name));
        member.is_some_and(|member| member.state == ServiceState::Starting)
    }

    /// The services that will not become ready without help. Each comes with the service that is
    /// the cause.
    fn hopeless(&self) -> BTreeMap<&Name, &Service> {
        let mut found: BTreeMap<&Name, &Service> = BTreeMap::new();
        for service in self
            .catalog
            .services
            .iter()
            .filter(|service| !self.is_ready(&service.name))
        {
            let group = &service.group;
            let failed = self.past_failures(&service.group);
            let before: Vec<&Name> = self
                .catalog
                .services_in(group)
                .map(|other| &other.name)
                .take_while(|name| **name != service.name)
                .collect();

            // A follower stays with the program before it.
            let leader = self
                .first_follower(group)
                .filter(|at| *at <= before.len())
                .and_then(|at| self.catalog.get(before[at - 1]));
            let is_able = |node: &&NodeId| match leader.filter(|leader| self.has_arrived(leader)) {
                Some(_) if self.holder(group) != Some(**node) => false,
                Some(_) => {
                    self.reach(**node, group, |effect| effect <= Effect::NoGroup) > before.len()
                }
                None => self.fit(**node, group) > before.len(),
            };
            let mut able = self.offers.keys().filter(is_able).peekable();
            let is_culprit = failed
                .failures
                .last
                .as_ref()
                .is_none_or(|(name, _)| *name == service.name);
            let stays = self.live(group).filter(|record| {
                record.progress.basis == self.catalog.basis(group)
                    && record.progress.failures.count > 1
            });
            let has_failed = |node: &NodeId| {
                failed.nodes.contains(node) || stays.and_then(|record| record.node()) == Some(*node)
            };
            let is_lost = able.peek().is_none()
                || is_culprit && able.all(has_failed)
                || self.stray_node(service).is_some();

            // A shim needs longer for its first checkpoint than a command waits for a service that
            // has failed everywhere.
            let is_trying = service.spec.is_kept() && self.is_starting(service);
            let may_change = is_trying || self.awaits_trial(service);

            // The status keeps the last failure during a restore, which may well succeed.
            let is_stuck = self.status_of(service).state == ServiceState::Stuck
                && !self.may_renew(service)
                && !is_trying;
            let is_own = is_lost && !may_change || is_stuck;
            let inherited = before
                .into_iter()
                .chain(&service.spec.after)
                .find_map(|name| found.get(name).copied());
            found.extend(
                inherited
                    .or(is_own.then_some(service))
                    .map(|cause| (&service.name, cause)),
            );
        }

        found
    }
}

impl Services {
    /// Waits until these services are ready. Returns a line about each.
    pub(crate) async fn until_ready(&self, names: &[Name], answers: &Answers) -> Outcome<String> {
        let mut pace = Pace::new(answers);
        let mut most = 0;
        let mut advanced = Instant::now();
        let mut hoped = Instant::now();
        loop {
            let world = self.look().await?;
            let services = names
                .iter()
                .map(|name| find(&world.catalog, name))
                .collect::<Outcome<Vec<_>>>()?;
            let awaited: Vec<&Service> = services
                .iter()
                .copied()
                .filter(|service| !world.has_arrived(service) && !world.awaits_promotion(service))
                .collect();

            let Some(&first) = awaited.first() else {
                return Ok(Vec::from_iter(
                    services
                        .iter()
                        .filter_map(|service| world.whereabouts(service)),
                )
                .join("\n"));
            };

            let all = &world.catalog.services;
            let ready = all
                .iter()
                .filter(|service| world.has_arrived(service))
                .count();
            if ready > most {
                most = ready;
                advanced = Instant::now();
            }

            let hopeless = world.hopeless();
            let lost = awaited
                .iter()
                .find_map(|service| Some((*service, *hopeless.get(&service.name)?)));
            if lost.is_none() {
                hoped = Instant::now();
            }

            let unready = all
                .iter()
                .filter(|service| !service.is_stopped && !world.has_arrived(service));
            let limit = unready
                .map(|service| service.spec.stop_time() + service.spec.start_time())
                .max()
                .unwrap_or_default();
            if hoped.elapsed() >= HOPELESS || advanced.elapsed() >= limit + SLACK {
                let (service, cause) = lost.unwrap_or((first, first));
                return Err(self.explain(&world, service, cause).await);
            }

            pace.wait(
                || format!("{} {}", first.name, world.status_of(first).reason),
                names.len() - awaited.len(),
                names.len(),
            )
            .await;
        }
    }

    /// Says why a service is not ready, with the last lines of the service that is the cause.
    async fn explain(&self, world: &World, service: &Service, cause: &Service) -> Failure {
        let name = &cause.name;
        let status = world.status_of(cause);
        let waits = if *name == service.name {
            String::new()
        } else {
            format!("service {} waits for {name}, and ", service.name)
        };
        if cause.is_stopped {
            return Failure::new(format!(
                "{waits}service {name} is stopped; run 'pulsar ha start {name}'"
            ));
        }

        let mut lines = vec![format!("{waits}{} {}", cause.title(), status.reason)];
        // The first member's output speaks for a troupe.
        let name = &if cause.kind() == GroupKind::Leader {
            name.part(1)
        } else {
            name.clone()
        };
        let speaker = world.catalog.get(name).unwrap_or(cause);
        let group = &speaker.group;
        let has_output = !speaker.is_builtin() && world.status_of(speaker).starts > 0;

        if let Some(node) = world
            .records
            .get(group)
            .and_then(|record| record.node())
            .filter(|_| has_output)
        {
            let last = self
                .excerpt(node, name, Part::Last(LINES))
                .await
                .unwrap_or_default()
                .since_start(name);
            lines.extend(
                (!last.is_empty())
                    .then(|| format!("its last lines on {}:", node_name(&world.config, node))),
            );
            lines.extend(last.iter().map(|line| format!("  {line}")));
        }

        let remedy = match cause.spec.kind() {
            Kind::Service if status.checkpoint_at.is_some() => {
                format!(
                    "{KEEPS_TRYING} its checkpoint; 'pulsar ha start {name} --anew' discards that"
                )
            }
            Kind::Service => format!(
                "{KEEPS_TRYING}; 'pulsar ha stop {name}' or 'pulsar ha remove {name}' ends that"
            ),
            kind => format!(
                "{KEEPS_TRYING}; '{} remove {} --yes' ends that",
                kind.command(),
                name.whole()
            ),
        };
        Failure::new(lines.join("\n")).with_remedy(format!("\n{remedy}"))
    }

    /// Whether a service has ended after the catalog's `edition`. `free_since` remembers when the
    /// command has first seen each term without an owner.
    fn is_down(
        &self,
        world: &World,
        service: &Service,
        edition: Edition,
        free_since: &mut BTreeMap<(Name, Term), Instant>,
    ) -> bool {
        let Some(record) = world.records.get(&service.group) else {
            return true;
        };

        if world.holder(&service.group).is_none() {
            // An owner that is dead may still have a service lease.
            let since = *free_since
                .entry((service.group.clone(), record.term))
                .or_insert_with(Instant::now);
            return record.mark == Mark::Released
                || since.elapsed() >= record.mark.delay(&self.timeouts());
        }

        world.live(&service.group).is_some_and(|record| {
            let member = record.progress.members.get(&service.name);
            record.progress.edition >= edition && member.is_none_or(|member| member.runs.is_none())
        })
    }

    /// Waits until these services of a durable catalog have ended.
    pub(crate) async fn until_down(
        &self,
        catalog: &Catalog,
        names: &BTreeSet<Name>,
        answers: &Answers,
    ) -> Outcome<()> {
        let mut pace = Pace::new(answers);
        let began = Instant::now();
        let services: Vec<&Service> = catalog
            .services
            .iter()
            .filter(|service| names.contains(&service.name))
            .collect();
        let beside = catalog
            .services
            .iter()
            .filter(|other| services.iter().any(|service| service.group == other.group));
        let limit = beside
            .map(|service| service.spec.stop_time())
            .sum::<Duration>()
            + SLACK;
        let mut free_since = BTreeMap::new();

        loop {
            let world = self.look().await?;
            let mut awaited = Vec::new();
            for &service in &services {
                if !self.is_down(&world, service, catalog.edition, &mut free_since) {
                    awaited.push(service);
                }
            }
            let Some(first) = awaited.first() else {
                return Ok(());
            };

            if world
                .catalog
                .active(&first.group)
                .any(|service| service.name == first.name)
            {
                return Err(Failure::new(format!(
                    "another command has started service {} again",
                    first.name
                )));
            }

            if began.elapsed() >= limit {
                let status = world.status_of(first);
                let node = status.node.unwrap_or_default();
                return Err(Failure::new(format!(
                    "service {} has not ended on {node}: it {}; try again later",
                    first.name, status.reason
                )));
            }

            pace.wait(
                || format!("{} is stopping", first.name),
                services.len() - awaited.len(),
                services.len(),
            )
            .await;
        }
    }
}
