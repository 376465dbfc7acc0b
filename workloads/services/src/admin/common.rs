//! The commands that all products have: `add`, `set`, `remove`, `pulsar apply` and
//! `pulsar node standby`.

use crate::base::Services;
use crate::base::answers::{Answers, note};
use crate::catalog::Service;
use crate::catalog::find::find_as;
use crate::changes::edit::{self, Change};
use crate::language::{self, Entry};
use crate::name::Name;
use crate::spec::{Kind, Spec};
use crate::store;
use crate::world::lack::{Effect, Lack};
use crate::world::{STANDBY_LABEL, World, early_standby};
use cluster::NodeId;
use failure::{Failure, Outcome};
use node::find_node;
use reports::status::node_name;
use std::sync::Arc;

impl Services {
    pub(crate) async fn add(
        self: &Arc<Self>,
        name: Name,
        spec: Spec,
        answers: &Answers,
    ) -> Outcome<String> {
        let entry = Entry {
            name: name.clone(),
            spec,
            lines: Default::default(),
        };
        let entries = self.locate(None, vec![entry]).await?;
        let change: Change = Box::new(move |_, catalog| {
            if let Some(Service { name, spec, .. }) = catalog.get(&entries.entries[0].0.name) {
                return Err(Failure::new(format!(
                    "{} {name} exists; choose another name, or change it with 'pulsar apply'",
                    spec.kind()
                )));
            }
            entries.put_into(catalog)
        });

        let world = self.look().await?;
        Box::pin(self.admit_change(&world, &edit::preview(&world, &change)?)).await?;
        self.edit(change, answers).await?;
        self.until_serving(&[name], answers).await
    }

    /// Waits until all parts of these services are ready, and the nodes listen for their clients.
    pub(super) async fn until_serving(&self, names: &[Name], answers: &Answers) -> Outcome<String> {
        let world = self.look().await?;
        let parts = names.iter().flat_map(|name| {
            (0..world.catalog.get(name).map_or(1, |own| own.spec.parts())).map(|at| name.part(at))
        });
        let ready = self.until_ready(&Vec::from_iter(parts), answers).await?;
        for name in names {
            if let Some(refusal) = self.until_renewed(name, answers).await? {
                return Err(Failure::new(refusal));
            }
        }

        self.until_listening(names, answers).await?;
        let services = || names.iter().filter_map(|name| world.catalog.get(name));
        self.rehearse_everywhere(&world, |group| {
            services().any(|service| service.group == *group)
        })
        .await;

        let now = self.look().await?;
        Ok(Vec::from_iter(
            [ready]
                .into_iter()
                .chain(services().flat_map(|service| now.doubts(service))),
        )
        .join("\n"))
    }

    /// `prune`: the services whose data may be deleted, unless nothing is to be removed.
    pub(crate) async fn apply(
        self: &Arc<Self>,
        file: String,
        entries: Vec<Entry>,
        dry_run: bool,
        prune: Option<Vec<Name>>,
        answers: &Answers,
    ) -> Outcome<String> {
        let names: Vec<Name> = entries.iter().map(|entry| entry.name.clone()).collect();
        let entries = self.locate(Some(file), entries).await?;
        let kept = names.clone();
        let change: Change = Box::new(move |_, catalog| {
            if let Some(deletes) = &prune {
                let goes =
                    |service: &&Service| service.is_builtin() && !kept.contains(&service.name);
                if let Some(Service { name, .. }) = catalog
                    .wholes()
                    .filter(goes)
                    .find(|own| !dry_run && !deletes.contains(&own.name))
                {
                    return Err(Failure::new(format!(
                        "--prune would delete the data of {name}, so it needs --yes; nothing was \
                         changed"
                    )));
                }

                catalog
                    .services
                    .retain(|service| kept.contains(&service.name.whole()));
            }
            entries.put_into(catalog)
        });
        self.carry_through(change, names, dry_run, true, answers)
            .await
    }

    /// Changes some keys of a description.
    pub(crate) async fn set(
        self: &Arc<Self>,
        name: Name,
        pairs: &[(String, String)],
        dry_run: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let old = find_as(&self.look().await?.catalog, &name, Kind::Service)?
            .spec
            .clone();
        let entry = language::amend(&name, &old, pairs)
            .map_err(|why| Failure::new(format!("service {name}: {why}; nothing was changed")))?;
        let entries = self.locate(None, vec![entry]).await?;
        let own = name.clone();
        let change: Change = Box::new(move |_, catalog| {
            if find_as(catalog, &own, Kind::Service)?.spec != old {
                return Err(Failure::new(format!(
                    "another command has changed service {own} meanwhile; try again"
                )));
            }
            entries.put_into(catalog)
        });
        self.carry_through(change, vec![name], dry_run, false, answers)
            .await
    }

    /// Prints the plan of a change to these services, makes the change, and waits for them. A file
    /// should name all services.
    async fn carry_through(
        self: &Arc<Self>,
        change: Change,
        names: Vec<Name>,
        dry_run: bool,
        is_file: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let world = self.look().await?;
        let next = edit::preview(&world, &change)?;
        Box::pin(self.admit_change(&world, &next)).await?;
        let plan = world.plan_for(&next);
        for line in &plan {
            note(answers, line).await;
        }

        for service in next
            .wholes()
            .filter(|service| is_file && !names.contains(&service.name))
        {
            note(
                answers,
                format!(
                    "keep {}, which the file omits; --prune removes it",
                    service.name
                ),
            )
            .await;
        }

        if plan.is_empty() && world.catalog.retiring.is_empty() {
            // An earlier command may have ended before its troupe has refused the program.
            let refusal = names
                .iter()
                .find_map(|name| world.refusal(world.catalog.get(name)?));
            return refusal.map_or(Ok("nothing to change".into()), |refusal| {
                Err(Failure::new(refusal))
            });
        }

        if dry_run {
            return Ok("nothing was changed".into());
        }

        let before = world;
        let world = self.edit(change, answers).await?;
        Box::pin(self.renew_troupes(&before, &world.catalog, answers)).await?;
        let should_run = |name: &Name| {
            world
                .catalog
                .get(name)
                .is_some_and(|service| world.stopped_before(service).is_none())
        };
        let ready = self
            .until_serving(
                &Vec::from_iter(names.into_iter().filter(should_run)),
                answers,
            )
            .await?;

        Ok(if ready.is_empty() {
            "done".into()
        } else {
            ready
        })
    }

    pub(crate) async fn remove(
        self: &Arc<Self>,
        kind: Kind,
        name: Name,
        answers: &Answers,
    ) -> Outcome<String> {
        let world = self.look().await?;
        let service = find_as(&world.catalog, &name, kind)?;
        let rest = match service.spec.shares_beyond(&Spec::default()) {
            Some(shares) => format!(", with the {shares}; its files stay"),
            None if service.is_builtin() => ", with its data".into(),
            None if service.spec.is_kept() => ", with its checkpoint; its files stay".into(),
            None => "; its files stay".into(),
        };
        let done = format!("{kind} {name} is removed{rest}");
        let change: Change = Box::new(move |_, catalog| {
            find_as(catalog, &name, kind)?;
            catalog
                .services
                .retain(|service| service.name.whole() != name);
            catalog.arrange().map_err(|(other, _)| {
                Failure::new(format!(
                    "service {other} needs {name}; remove or change {other} first"
                ))
            })
        });
        self.edit(change, answers).await.map(|_| done)
    }

    /// Records or ends a standby from before the first service.
    async fn label_standby(
        &self,
        node: NodeId,
        name: &str,
        cancel: bool,
        answers: &Answers,
    ) -> Outcome<()> {
        let config = self.node.config();
        let value = if cancel && early_standby(&config).contains(&node) {
            None
        } else if !cancel && !store::exists(&config) {
            Some("yes".to_owned())
        } else {
            return Ok(());
        };

        let labels = [(STANDBY_LABEL.to_owned(), value)];
        self.node.members.label(name, &labels, answers).await?;
        Ok(())
    }

    pub(crate) async fn standby(
        self: &Arc<Self>,
        name: &str,
        cancel: bool,
        answers: &Answers,
    ) -> Outcome<String> {
        let (node, name) =
            find_node(&self.node.config(), name).map(|(id, node)| (id, node.name.clone()))?;
        let before = self.look().await?;
        Box::pin(self.label_standby(node, &name, cancel, answers)).await?;
        if !cancel {
            if !store::exists(&self.node.config()) {
                return Ok(format!(
                    "the cluster has no services yet\n{name} is on standby; 'pulsar node standby \
                     {name} --cancel' ends that"
                ));
            }

            self.until_tried(answers).await?;
            self.rehearse_everywhere(&before, |group| before.holder(group) == Some(node))
                .await;
        }

        let own = name.clone();
        let change: Change = Box::new(move |world, catalog| {
            catalog
                .standby
                .retain(|other| *other != node && world.config.nodes.contains_key(other));
            if cancel {
                return Ok(());
            }

            for group in world.groups_of(node) {
                if let Some(service) = world.catalog.get(group) {
                    world.require_no_maintenance(service)?;
                }
            }

            if let Some(group) = world.groups_of(node).find(|group| {
                !world.catalog.is_member(group) && world.others_for(group, node).next().is_none()
            }) {
                let reasons = world.refusals_of(group, |other| other != node);
                return Err(Failure::new(
                    match world.catalog.get(group).filter(|part| part.is_builtin()) {
                        Some(part) => format!(
                            "{own} must keep {} until 'pulsar apply' widens its 'on': {reasons}",
                            part.title()
                        ),
                        None => {
                            format!("{own} must keep service {group} until you stop it: {reasons}")
                        }
                    },
                ));
            }

            catalog.standby.push(node);
            Ok(())
        });

        let world = self.edit(change, answers).await?;
        if cancel {
            return Ok(format!(
                "{name} takes services again; 'pulsar ha move' brings some back"
            ));
        }

        let moving = world
            .groups_of(node)
            .filter(|group| !world.catalog.is_member(group))
            .flat_map(|group| world.needed(group));
        let moving = Vec::from_iter(moving.map(|service| service.name.clone()));
        let ready = match self.until_ready(&moving, answers).await {
            Err(failure) if !before.catalog.standby.contains(&node) => {
                return Err(Box::pin(self.take_back(node, &moving, failure, answers)).await);
            }
            ready => ready?,
        };
        Ok(format!(
            "{ready}\n{name} is on standby; 'pulsar node standby {name} --cancel' ends that"
        )
        .trim_start()
        .into())
    }
}

impl World {
    /// A warning for each node that is eligible for a service, but has failed its rehearsal.
    fn doubts(&self, service: &Service) -> Vec<String> {
        let warning = |node: &NodeId| {
            let lack = self.why_not(*node, service).filter(|lack| {
                lack.effect(self.means(*node)) == Effect::Doubt && *lack != Lack::Maintenance
            })?;
            Some(format!(
                "warning: {} could not take over {}, because it {lack}",
                node_name(&self.config, *node),
                service.name
            ))
        };
        let others = self
            .offers
            .keys()
            .filter(|node| self.holder(&service.group) != Some(**node))
            .filter_map(warning);
        others
            .chain(
                self.oversized(service)
                    .map(|problem| format!("warning: {}", problem.what)),
            )
            .collect()
    }
}
