//! The commands `pulsar ha`, `pulsar kv`, `pulsar troupe`, `pulsar share`, `pulsar apply` and
//! `pulsar node standby`.
//!
//! This file passes each order on to the `command` of its product, or to `common` if all products
//! have it. A command changes the catalog under its lock, and then watches the records until the
//! owners have acted.

mod common;
mod consent;
mod listening;
mod owners;
mod shares;

pub use shares::NewShare;

use crate::base::Services;
use crate::base::answers::Answers;
use crate::catalog::Service;
use crate::catalog::find::{find, find_as};
use crate::language::Entry;
use crate::name::Name;
use crate::programs::command::Start;
use crate::spec::{Account, Kind, Spec, UserName};
use crate::store::{self, FS_NAME, is_reserved};
use failure::{Failure, Outcome};
use reports::answer::Answer;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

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
    /// Change some keys of a service's description.
    Set {
        /// The service.
        name: Name,
        /// Each key with its new value.
        pairs: Vec<(String, String)>,
        /// Only print the plan.
        dry_run: bool,
    },
    /// Let a service read its settings again.
    Reload(Name),
    /// Leave the programs of a service's group to the administrator.
    Maintain {
        /// The service.
        name: Name,
        /// Take them back.
        cancel: bool,
    },
    /// The same order.
    // Window rc.4: its command wraps each order that has options of `Care`.
    WithCare(Box<Order>),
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
    /// Print a line for each thing that would end on this node if it allowed only these users.
    TryConsent(Vec<String>),
    /// Share a directory, and start a server for its address if that has none.
    AddShare(Box<NewShare>),
    /// End a share, and its server if that has no other.
    RemoveShare(Name),
    /// Set or delete the password of a user of the SMB shares.
    SetAccount(UserName, Option<Account>),
    /// Print all that the helper of a file server needs, as JSON.
    PlanServer(Name),
}

impl Services {
    /// Carries out a command. Its progress goes to `answers`.
    ///
    /// # Errors
    /// If the command is refused, or a service does not become ready.
    pub async fn carry_out(self: &Arc<Self>, order: Order, answers: &Answers) -> Outcome<Answer> {
        if !matches!(order, Order::TryConsent(_)) {
            self.node.base.until_member().await?;
        }
        if let Order::Move(name, _)
        | Order::Stop(name)
        | Order::Start(name)
        | Order::StartAnew(name)
        | Order::Restart(name)
        | Order::Reload(name)
        | Order::Maintain { name, .. }
        | Order::Logs { name, .. } = &order
        {
            let kind = if name.index() > 0 {
                Kind::Troupe
            } else {
                Kind::Service
            };
            find_as(&self.look().await?.catalog, name, kind)?;
        }

        let text = match order {
            Order::Add(name, spec) => self.add(name, *spec, answers).await?,
            Order::Apply {
                file,
                entries,
                dry_run,
                prune,
                deletes,
            } => {
                self.apply(file, entries, dry_run, prune.then_some(deletes), answers)
                    .await?
            }
            Order::Print => self.look().await?.catalog.print(),
            Order::TryConsent(users) => self.ends_with_consent(users).join("\n"),
            Order::WithCare(order) => return self.carry_out_boxed(*order, answers).await,
            Order::Set {
                name,
                pairs,
                dry_run,
            } => Box::pin(self.set(name, &pairs, dry_run, answers)).await?,
            Order::Reload(name) => Box::pin(self.reload(name, answers)).await?,
            Order::Maintain { name, cancel } => {
                Box::pin(self.maintain(name, cancel, answers)).await?
            }
            Order::Move(name, to) => self.move_to(name, to, answers).await?,
            Order::Stop(name) => self.stop(name, answers).await?,
            Order::Start(name) => self.start(name, Start::IfDown, answers).await?,
            Order::Restart(name) => self.start(name, Start::Again, answers).await?,
            Order::StartAnew(name) => {
                let started = self.start(name.clone(), Start::Anew, answers).await?;
                format!("{name} has started anew\n{started}")
            }
            Order::Remove(name) => self.remove(Kind::Service, name, answers).await?,
            Order::Delete(kind, name) => self.remove(kind, name, answers).await?,
            Order::Call(name, call) => self.call(&name, &call, answers).await?,
            Order::RestartTroupe {
                name,
                command,
                accept_loss,
            } => Box::pin(self.restart_troupe(name, command, accept_loss, answers)).await?,
            Order::Export(name) => Box::pin(self.export(&name, answers)).await?,
            Order::Status(name) => return self.summaries(name).await,
            Order::Logs {
                name,
                node,
                lines,
                follow,
            } => {
                self.logs(&name, node.as_deref(), lines, follow, answers)
                    .await?
            }
            Order::Standby { node, cancel } => self.standby(&node, cancel, answers).await?,
            Order::AddShare(new) => Box::pin(self.add_share(*new, answers)).await?,
            Order::RemoveShare(name) => Box::pin(self.remove_share(&name, answers)).await?,
            Order::SetAccount(user, account) => {
                Box::pin(self.set_account(user, account, answers)).await?
            }
            Order::PlanServer(name) => Box::pin(self.plan_server(&name)).await?,
        };
        Ok(Answer::done(text))
    }

    /// Describes one service, or all of them.
    async fn summaries(self: &Arc<Self>, name: Option<Name>) -> Outcome<Answer> {
        let world = Box::pin(self.look_with_live_owners()).await?;
        let chosen = match name {
            Some(name) => vec![find(&world.catalog, &name)?],
            None => world.catalog.wholes().collect(),
        };
        let mut items = Vec::new();
        for service in chosen {
            let mut item = world.summary(service);
            Box::pin(self.add_paths(service, &mut item)).await;
            items.push(item);
        }
        Ok(Answer::Services { items })
    }

    fn carry_out_boxed<'a>(
        self: &'a Arc<Self>,
        order: Order,
        answers: &'a Answers,
    ) -> cluster::BoxFuture<'a, Outcome<Answer>> {
        Box::pin(self.carry_out(order, answers))
    }

    /// Refuses to delete or rename a file system of this layer while services need it.
    ///
    /// # Errors
    /// If `fs` is one, and some do.
    pub async fn require_unused(&self, fs: &str, is_rename: bool) -> Outcome<()> {
        let config = self.node.config();
        // A state that no node can read any more must not stay for ever.
        let own = config
            .fs_named(fs)
            .filter(|(id, _)| is_rename || store::require_copies(&config, *id).is_ok());
        let Some((id, _)) = own.filter(|_| is_reserved(fs)) else {
            return Ok(());
        };

        let needs =
            |service: &Service| fs == FS_NAME || service.has_data() && service.journals == Some(id);
        match self.refresh().await {
            Ok(world) if world.catalog.services.iter().any(needs) => Err(Failure::new(format!(
                "{fs} holds the state of services, stores or troupes; remove them first, as with \
                 'pulsar ha remove NAME'"
            ))),
            // No command could give the name back.
            Err(error) if is_rename => Err(error),
            _ => Ok(()),
        }
    }
}
