//! The commands `pulsar ha`, `pulsar kv`, `pulsar troupe`, `pulsar apply` and `pulsar node standby`.
//!
//! Each changes the catalog under its lock, and then watches the records until the owners have acted.

use crate::groups::catalog::{Catalog, Move, Service};
use crate::groups::edit::{self, Change};
use crate::groups::world::World;
use crate::language::Entry;
use crate::messages::ServiceState;
use crate::spec::{Kind, Spec};
use crate::store::FS_NAME;
use crate::{Name, Services, language, store};
use node::admin::find_node;
use node::failure::{Failure, Outcome};
use node::report::answer::Answer;
use node::report::status::node_name;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a command waits for the state.
const READ_TIME_MAX: Duration = Duration::from_secs(20);

pub(crate) type Answers = mpsc::Sender<Answer>;

/// A command of the administrator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Add a service, and start it.
    Add(Name, Box<Spec>),
    /// Make the services equal to those of a file.
    Apply {
        /// The file's name, for messages.
        file: String,
        /// Its services.
        entries: Vec<Entry>,
        /// Only print the plan.
        dry_run: bool,
        /// Remove the services that the file omits.
        prune: bool,
        /// The services whose data that may delete.
        #[serde(default)]
        deletes: Vec<Name>,
    },
    /// Print all services as such a file.
    Print,
    /// Move a service's group to this node, or to any other.
    Move(Name, Option<String>),
    /// Stop a service, and those that follow it in its group.
    Stop(Name),
    /// Undo that.
    Start(Name),
    /// Give up a service's checkpoint, and start it from its beginning.
    StartAnew(Name),
    /// Stop a service, and start it again.
    Restart(Name),
    /// Stop a service, and forget it.
    Remove(Name),
    /// Remove a service of this kind, with its data.
    Delete(Kind, Name),
    /// Print a store as commands.
    Export(Name),
    /// Call a troupe, and print the reply.
    Call(Name, crate::troupes::Call),
    /// Replay a troupe's log on a new program.
    RestartTroupe {
        /// The troupe.
        name: Name,
        /// The program; empty for the same one.
        command: Vec<String>,
        /// Whether it may give other replies to the old calls.
        accept_loss: bool,
    },
    /// Report one service, or all.
    Status(Option<Name>),
    /// Print a service's output.
    Logs {
        /// The service.
        name: Name,
        /// The node whose log is meant; `None` for the newest owner.
        node: Option<String>,
        /// The number of lines from the end.
        lines: usize,
        /// Whether later lines follow until the client disconnects.
        follow: bool,
    },
    /// Move all services off a node, and keep them away.
    Standby {
        /// Name or id of the node.
        node: String,
        /// Let the node take services again.
        cancel: bool,
    },
}

/// When a command starts a service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    IfDown,
    Again,
    /// Again, and without its checkpoint.
    Anew,
}

impl World {
    /// A troupe does without a member whose node is on standby.
    fn is_member(&self, seat: &Name) -> bool {
        self.catalog.get(seat).is_some_and(Service::is_member)
    }
}

pub(crate) fn find<'a>(catalog: &'a Catalog, name: &Name) -> Outcome<&'a Service> {
    catalog.get(name).map_or_else(|| find_as(catalog, name, Kind::Service), Ok)
}

pub(crate) fn find_as<'a>(catalog: &'a Catalog, name: &Name, kind: Kind) -> Outcome<&'a Service> {
    let names = Vec::from_iter(catalog.wholes().filter(|other| other.spec.kind() == kind).map(|other| other.name.as_str()));
    Err(Failure::new(match catalog.get(name).map(|service| (service, service.spec.kind())) {
        Some((service, own)) if own == kind => return Ok(service),
        Some((_, own)) => format!("{name} is a {own}; see '{} --help'", own.command()),
        None if names.is_empty() => format!("there is no {kind} {name}; '{} add' makes one", kind.command()),
        None => format!("there is no {kind} {name}; the {kind}s are: {}", names.join(", ")),
    }))
}

pub(crate) async fn note(answers: &Answers, text: impl Into<String>) {
    let _ = answers.send(Answer::Note { text: text.into() }).await;
}

impl Services {
    /// Carries out a command. Its progress goes to `answers`.
    ///
    /// # Errors
    /// If the command is refused, or a service does not become ready.
    pub async fn carry_out(self: &Arc<Self>, order: Order, answers: &Answers) -> Outcome<Answer> {
        self.node.until_member().await?;
        if let Order::Move(name, _)
        | Order::Stop(name)
        | Order::Start(name)
        | Order::StartAnew(name)
        | Order::Restart(name)
        | Order::Logs { name, .. } = &order
        {
            find_as(&self.look().await?.catalog, name, if name.index() > 0 { Kind::Troupe } else { Kind::Service })?;
        }
        let text = match order {
            Order::Add(name, spec) => self.add(name, *spec, answers).await?,
            Order::Apply { file, entries, dry_run, prune, deletes } => {
                self.apply(file, entries, dry_run, prune.then_some(deletes), answers).await?
            }
            Order::Print => {
                let world = self.look().await?;
                let sections = world.catalog.wholes().map(|service| language::write(&service.name, &service.spec));
                sections.collect::<Vec<_>>().join("\n\n")
            }
            Order::Move(name, to) => self.move_to(name, to, answers).await?,
            Order::Stop(name) => self.stop(name, answers).await?,
            Order::Start(name) => self.start(name, Start::IfDown, answers).await?,
            Order::Restart(name) => self.start(name, Start::Again, answers).await?,
            Order::StartAnew(name) => {
                format!("{name} has started anew\n{}", self.start(name.clone(), Start::Anew, answers).await?)
            }
            Order::Remove(name) => self.remove(Kind::Service, name, answers).await?,
            Order::Delete(kind, name) => self.remove(kind, name, answers).await?,
            Order::Call(name, call) => self.call(&name, &call, answers).await?,
            Order::RestartTroupe { name, command, accept_loss } => {
                Box::pin(self.restart_troupe(name, command, accept_loss, answers)).await?
            }
            Order::Export(name) => Box::pin(self.export(&name, answers)).await?,
            Order::Status(name) => {
                let world = self.look().await?;
                let chosen = name.map_or(Ok(Vec::from_iter(world.catalog.wholes())), |name| {
                    find(&world.catalog, &name).map(|one| vec![one])
                })?;
                return Ok(Answer::Services { items: chosen.into_iter().map(|service| world.summary(service)).collect() });
            }
            Order::Logs { name, node, lines, follow } => self.logs(&name, node.as_deref(), lines, follow, answers).await?,
            Order::Standby { node, cancel } => self.standby(&node, cancel, answers).await?,
        };
        Ok(Answer::done(text))
    }

    /// Refuses to delete or rename the file system of the state while it has services.
    ///
    /// # Errors
    /// If `fs` is that one, and it has some.
    pub async fn require_unused(&self, fs: &str) -> Outcome<()> {
        if fs != FS_NAME || !store::exists(&self.node.config()) {
            return Ok(());
        }
        // A state that no node can read any more must not stay for ever.
        match self.refresh().await {
            Ok(world) if !world.catalog.services.is_empty() => Err(Failure::new(format!(
                "{FS_NAME} holds the services, stores and troupes; remove them first, as with 'pulsar ha remove NAME'"
            ))),
            _ => Ok(()),
        }
    }

    /// Reads the state, unless that takes too long.
    pub(crate) async fn look(&self) -> Outcome<Arc<World>> {
        self.look_unless_alone_for(self.timing.dead).await
    }

    pub(crate) async fn look_unless_alone_for(&self, limit: Duration) -> Outcome<Arc<World>> {
        let cluster = self.node.cluster();
        // A lease also ends during an election, and while a new daemon waits for its first one.
        let is_alone = async {
            let mut since = cluster.now();
            while cluster.now().since(since) < limit {
                since = if cluster.lease_valid() { cluster.now() } else { since };
                tokio::time::sleep(self.timing.heartbeat).await;
            }
        };
        let why = tokio::select! {
            biased;
            read = self.refresh() => return read,
            () = is_alone => "it has no majority",
            () = tokio::time::sleep(READ_TIME_MAX) => "their file system is out of reach",
        };
        Err(Failure::new(format!("this node cannot read the state of the services, because {why}; see 'pulsar status'")))
    }

    async fn add(self: &Arc<Self>, name: Name, spec: Spec, answers: &Answers) -> Outcome<String> {
        let entry = Entry { name: name.clone(), spec, lines: Default::default() };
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
        self.edit(change, answers).await?;
        self.until_serving(&[name], answers).await
    }

    /// Waits until all parts of these services are ready, and the nodes listen for their clients.
    async fn until_serving(&self, names: &[Name], answers: &Answers) -> Outcome<String> {
        let world = self.look().await?;
        let parts =
            names.iter().flat_map(|name| (0..world.catalog.get(name).map_or(1, |own| own.spec.parts())).map(|at| name.part(at)));
        let ready = self.until_ready(&Vec::from_iter(parts), answers).await?;
        for name in names {
            if let Some(refusal) = self.until_renewed(name, answers).await? {
                return Err(Failure::new(refusal));
            }
        }
        self.until_listening(names, answers).await.map(|()| ready)
    }

    /// `prune`: the services whose data may be deleted, unless nothing is to be removed.
    async fn apply(
        self: &Arc<Self>,
        file: String,
        entries: Vec<Entry>,
        dry_run: bool,
        prune: Option<Vec<Name>>,
        answers: &Answers,
    ) -> Outcome<String> {
        let names: Vec<Name> = entries.iter().map(|entry| entry.name.clone()).collect();
        let (entries, kept) = (self.locate(Some(file), entries).await?, names.clone());
        let change: Change = Box::new(move |_, catalog| {
            if let Some(deletes) = &prune {
                let goes = |service: &&Service| service.is_resident() && !kept.contains(&service.name);
                if let Some(Service { name, .. }) =
                    catalog.wholes().filter(goes).find(|own| !dry_run && !deletes.contains(&own.name))
                {
                    return Err(Failure::new(format!(
                        "--prune would delete the data of {name}, so it needs --yes; nothing was changed"
                    )));
                }
                catalog.services.retain(|service| kept.contains(&service.name.whole()));
            }
            entries.put_into(catalog)
        });
        let world = self.look().await?;
        let next = edit::preview(&world, &change)?;
        let plan = world.catalog.plan_for(&next);
        for line in &plan {
            note(answers, line).await;
        }
        for service in next.wholes().filter(|service| !names.contains(&service.name)) {
            note(answers, format!("keep {}, which the file omits; --prune removes it", service.name)).await;
        }
        if plan.is_empty() && world.catalog.retiring.is_empty() {
            // An earlier command may have ended before its troupe has refused the program.
            let refusal = names.iter().find_map(|name| world.refusal(world.catalog.get(name)?));
            return refusal.map_or(Ok("nothing to change".into()), |refusal| Err(Failure::new(refusal)));
        }
        if dry_run {
            return Ok("nothing was changed".into());
        }
        let (before, world) = (world, self.edit(change, answers).await?);
        Box::pin(self.renew_troupes(&before, &world.catalog, answers)).await?;
        let should_run = |name: &Name| world.catalog.get(name).is_some_and(|service| world.stopped_before(service).is_none());
        let ready = self.until_serving(&Vec::from_iter(names.into_iter().filter(should_run)), answers).await?;
        Ok(if ready.is_empty() { "done".into() } else { ready })
    }

    async fn remove(self: &Arc<Self>, kind: Kind, name: Name, answers: &Answers) -> Outcome<String> {
        let done =
            format!("{kind} {name} is removed{}", if kind == Kind::Service { "; its files stay" } else { ", with its data" });
        let change: Change = Box::new(move |_, catalog| {
            find_as(catalog, &name, kind)?;
            catalog.services.retain(|service| service.name.whole() != name);
            catalog
                .arrange()
                .map_err(|(other, _)| Failure::new(format!("service {other} needs {name}; remove or change {other} first")))
        });
        self.edit(change, answers).await.map(|_| done)
    }

    async fn stop(self: &Arc<Self>, name: Name, answers: &Answers) -> Outcome<String> {
        let (warnings, own) = (Box::pin(self.save_before_stop(&name, answers)).await?, name.clone());
        let change: Change = Box::new(move |_, catalog| {
            find(catalog, &own)?;
            catalog.get_mut(&own).into_iter().for_each(|service| service.is_stopped = true);
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        self.until_down(&world.catalog, &[name.clone()].into(), answers).await?;
        Ok(format!("service {name} has stopped; 'pulsar ha start {name}' starts it again{warnings}"))
    }

    async fn start(self: &Arc<Self>, name: Name, how: Start, answers: &Answers) -> Outcome<String> {
        let (own, anew) = (name.clone(), how != Start::IfDown);
        let change: Change = Box::new(move |world, catalog| {
            let is_up = !find(catalog, &own)?.is_stopped && world.is_ready(&own);
            if let Some(other) = find(catalog, &own)?.spec.after.iter().find(|other| anew && is_up && !world.is_ready(other)) {
                return Err(Failure::new(format!(
                    "service {own} keeps running, because it could not start again until {other} is ready"
                )));
            }
            if let Some(other) = world.stray_node(find(catalog, &own)?).filter(|_| anew && is_up) {
                return Err(Failure::new(format!(
                    "service {own} keeps running, because it could not start again while {other} runs its unit"
                )));
            }
            let edition = catalog.edition;
            // A slow start must continue.
            let service = find(catalog, &own)?;
            let member = world.live(&service.seat).and_then(|record| record.progress.members.get(&own));
            let is_starting = member.is_some_and(|member| member.state == ServiceState::Starting);
            let is_down = !is_starting && matches!(world.status_of(service).state, ServiceState::Failing | ServiceState::Stuck);
            if let Some(service) = catalog.get_mut(&own).filter(|service| anew || is_down || service.is_stopped) {
                (service.is_stopped, service.edition) = (false, edition);
                service.born = if how == Start::Anew { edition } else { service.born };
            }
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        let followers = world.catalog.active(&find(&world.catalog, &name)?.seat).map(|service| service.name.clone());
        let mut names = vec![name.clone()];
        names.extend(followers.skip_while(|other| *other != name).skip(1));
        self.until_ready(&names, answers).await
    }

    async fn move_to(self: &Arc<Self>, name: Name, to: Option<String>, answers: &Answers) -> Outcome<String> {
        let to = to.map(|to| find_node(&self.node.config(), &to).map(|(id, _)| id)).transpose()?;
        self.until_tried(answers).await?;
        let own = name.clone();
        let change: Change = Box::new(move |world, catalog| {
            let service = find(&world.catalog, &own)?;
            let Some(&(owner, term)) = world.holders.get(&service.seat) else {
                return Err(Failure::new(format!("service {own} runs nowhere; 'pulsar ha status {own}' says why")));
            };
            if to == Some(owner) {
                return Ok(());
            }
            if !world.others_for(&service.seat, owner).any(|other| to.is_none_or(|to| to == other)) {
                let reasons = world.refusals_of(&service.seat, |node| node != owner && to.is_none_or(|to| to == node));
                return Err(Failure::new(format!("service {own} cannot move: {reasons}")));
            }
            catalog.moves.insert(service.seat.clone(), Move { term, to });
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        let seat = &find(&world.catalog, &name)?.seat;
        let names = Vec::from_iter(world.catalog.active(seat).map(|service| service.name.clone()));
        let ready = self.until_ready(&names, answers).await?;
        match (to, self.look().await?.holder(seat)) {
            (Some(to), holder) if holder != Some(to) => {
                let to = node_name(&world.config, to);
                Err(Failure::new(format!("{to} has not taken it, so {ready}; 'pulsar ha logs {name} --node {to}' shows why")))
            }
            _ => Ok(ready),
        }
    }

    async fn standby(self: &Arc<Self>, name: &str, cancel: bool, answers: &Answers) -> Outcome<String> {
        let (node, name) = find_node(&self.node.config(), name).map(|(id, node)| (id, node.name.clone()))?;
        if !cancel {
            self.until_tried(answers).await?;
        }
        let own = name.clone();
        let change: Change = Box::new(move |world, catalog| {
            catalog.standby.retain(|other| *other != node && world.config.nodes.contains_key(other));
            if cancel {
                return Ok(());
            }
            if let Some(seat) =
                world.seats_of(node).find(|seat| !world.is_member(seat) && world.others_for(seat, node).next().is_none())
            {
                let reasons = world.refusals_of(seat, |other| other != node);
                return Err(Failure::new(match world.catalog.get(seat).filter(|part| part.is_resident()) {
                    Some(part) => format!("{own} must keep {} until 'pulsar apply' widens its 'on': {reasons}", part.title()),
                    None => format!("{own} must keep service {seat} until you stop it: {reasons}"),
                }));
            }
            catalog.standby.push(node);
            Ok(())
        });
        let world = self.edit(change, answers).await?;
        if cancel {
            return Ok(format!("{name} takes services again; 'pulsar ha move' brings some back"));
        }
        let moving = world.seats_of(node).filter(|seat| !world.is_member(seat)).flat_map(|seat| world.catalog.active(seat));
        let ready = self.until_ready(&Vec::from_iter(moving.map(|service| service.name.clone())), answers).await?;
        Ok(format!("{ready}\n{name} is on standby; 'pulsar node standby {name} --cancel' ends that").trim_start().into())
    }
}
