//! Creates the file systems of this layer, and keeps the catalog as safe as the data.
//!
//! Invariants:
//! - The file system of the catalog stays on one mirror, unless a cluster with older nodes has put
//!   journals there.
//! - All of them have at least the copies of the safest other one, as far as the nodes that
//!   are up can hold them.
//! - A new catalog never meets the journals of an old one, whose keys it would take for its own.

use super::Services;
use super::answers::{Answers, note};
use crate::catalog::{Catalog, Edition, Service};
use crate::spec::Protocol;
use crate::store::{self, FS_NAME, JOURNALS_NAME, SHARES_NAME, is_internal};
use crate::world::World;
use cluster::{Config, Epoch, FsId};
use failure::{Failure, Outcome, bail};
use node::Space;
use reports::answer::FsSetting;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

/// The limit of the catalog's file system, and of that of the NFS servers: one region.
const STATE_BYTES: u64 = 64 << 20;
/// The file systems of this layer have this many copies, even if no other one has.
const COPIES_MIN: u8 = 2;
/// The pause after each attempt to make a file system safer.
const STEP_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a step that has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(300);

/// A node's work for that safety.
#[derive(Default)]
pub(crate) struct Safety {
    /// The catalog of which this machine has the text, with the epoch of its last revert.
    saved: Arc<Mutex<Option<(FsId, Epoch, Edition)>>>,
    raising: Arc<Mutex<()>>,
}

/// How safe a file system keeps its data.
pub(crate) struct Protection {
    pub copies: u8,
    /// The key of the label in which the nodes of its copies differ.
    pub spread: Option<String>,
}

/// The protection of the safest file system of the users.
fn safest(config: &Config) -> Protection {
    let spreads = &config.placement.spreads;
    let all = config.filesystems.iter();
    let of_users = all.filter(|(_, fs)| !is_internal(&fs.name));
    match of_users.max_by_key(|(id, fs)| (fs.copies, spreads.contains_key(id))) {
        Some((id, fs)) => Protection {
            copies: fs.copies,
            spread: spreads.get(id).cloned(),
        },
        None => Protection {
            copies: 1,
            spread: None,
        },
    }
}

/// The protection of a new file system.
pub(crate) fn wanted(config: &Config) -> Protection {
    let with_disks: BTreeSet<_> = config
        .disks
        .keys()
        .filter_map(|disk| config.node_of(*disk))
        .collect();
    let least = with_disks.len().min(COPIES_MIN.into()) as u8;
    let safest = safest(config);
    Protection {
        copies: safest.copies.max(least),
        ..safest
    }
}

/// The number of copies that the nodes which are up can hold.
fn copies_max(config: &Config) -> u8 {
    let nodes = config
        .disks
        .keys()
        .filter(|disk| config.serves(**disk))
        .filter_map(|disk| config.node_of(*disk));
    BTreeSet::from_iter(nodes).len().clamp(1, u8::MAX.into()) as u8
}

/// The next setting that one of those file systems needs to be as safe.
fn next_raise(config: &Config) -> Option<(&'static str, FsSetting)> {
    let Protection { copies, spread } = safest(config);
    let copies = copies.max(COPIES_MIN).min(copies_max(config));
    [FS_NAME, JOURNALS_NAME, SHARES_NAME]
        .into_iter()
        .find_map(
            |name| match config.fs_named(name).filter(|(_, fs)| fs.formatted)? {
                (_, fs) if fs.copies < copies => Some((name, FsSetting::Copies(copies))),
                (id, _) if spread.is_some() && !config.placement.spreads.contains_key(&id) => {
                    Some((name, FsSetting::Spread(spread.clone())))
                }
                _ => None,
            },
        )
}

impl Services {
    pub(crate) async fn create_store(&self, answers: &Answers) -> Outcome<()> {
        let config = self.node.config();
        if !store::exists(&config) && config.fs_named(JOURNALS_NAME).is_some() {
            bail!(
                "file system {JOURNALS_NAME} belongs to services whose catalog is deleted; run \
                 'pulsar fs delete {JOURNALS_NAME}' first"
            );
        }

        self.create(
            FS_NAME,
            Some(STATE_BYTES),
            "the state of the services",
            answers,
        )
        .await
        .map(drop)
    }

    async fn create(
        &self,
        name: &str,
        limit: Option<u64>,
        purpose: &str,
        answers: &Answers,
    ) -> Outcome<FsId> {
        let config = self.node.config();
        if let Some((id, _)) = config.fs_named(name).filter(|(_, fs)| fs.formatted) {
            return Ok(id);
        }

        let Protection { copies, spread } = wanted(&config);
        let copies = copies.max(config.fs_named(FS_NAME).map_or(0, |(_, fs)| fs.copies));
        // After the loss of most machines, the services must come back before new machines do.
        let possible = copies.min(copies_max(&config));
        let made = self
            .node
            .space
            .mkfs(
                name,
                possible,
                Space::Pooled(limit),
                spread.filter(|_| possible == copies),
                cluster::config::Choice::default(),
            )
            .await;
        if made.is_ok() {
            note(answers, format!("created file system {name} for {purpose}")).await;
        }

        if made.is_ok() && possible < copies {
            note(
                answers,
                format!(
                    "warning: {name} has only {possible} of {copies} copies until more nodes are \
                     up"
                ),
            )
            .await;
        }

        let advice = "It needs 64 MiB on each of its disks. A reserved file system gives space \
                      back after 'pulsar fs set NAME reserve=none' and 'pulsar fs trim NAME'";
        // Another node may create it at the same time.
        Box::pin(self.node.mounts.filesystem(name))
            .await
            .map(|(id, _)| id)
            .map_err(|error| {
                Failure::new(format!(
                    "cannot create file system {name} for {purpose}: {}\n{advice}",
                    made.err().unwrap_or(error)
                ))
            })
    }

    /// Creates the file system of the NFS servers, if `next` has one.
    pub(crate) async fn provide_for_shares(
        &self,
        next: &Catalog,
        answers: &Answers,
    ) -> Outcome<()> {
        let is_nfs = |service: &Service| service.spec.protocol() == Some(Protocol::Nfs);
        if next.services.iter().any(is_nfs) {
            let purpose = "the state of the NFS servers";
            Box::pin(self.create(SHARES_NAME, Some(STATE_BYTES), purpose, answers)).await?;
        }
        Ok(())
    }

    /// Chooses the file system for each journal that `next` begins.
    pub(crate) async fn choose_journals(
        &self,
        before: &Catalog,
        next: &mut Catalog,
        answers: &Answers,
    ) -> Outcome<()> {
        let known = BTreeSet::from_iter(
            before
                .services
                .iter()
                .filter(|old| old.has_data())
                .map(Service::data_key),
        );
        let new = Vec::from_iter(
            next.services
                .iter_mut()
                .filter(|new| new.has_data() && !known.contains(&new.data_key())),
        );
        if new.is_empty() {
            return Ok(());
        }

        self.node.base.until_member().await?;
        let purpose = "stores, troupes and checkpoints";
        let fs = Box::pin(self.create(JOURNALS_NAME, None, purpose, answers)).await?;
        let config = self.node.config();
        store::require_copies(&config, fs)?;

        for service in new {
            service.journals = Some(fs);
        }
        Ok(())
    }

    /// Gives these file systems the copies that another one has got since. The first node with an
    /// offer does that.
    pub(crate) fn follow_copies(&self, world: &World) {
        let is_first = world.offers.keys().next() == Some(&self.node.cluster().local());
        let Some((name, setting)) = next_raise(&world.config).filter(|_| is_first) else {
            return;
        };

        let Ok(one) = self.safety.raising.clone().try_lock_owned() else {
            return;
        };
        let node = self.node.clone();

        self.node.spawn(async move {
            let (answers, _) = mpsc::channel(1);
            if let Err(error) = Box::pin(node.space.fs_set(name, setting, false, &answers)).await {
                tracing::warn!(
                    "file system {name} stays less safe than the others for now: {error}"
                );
                tokio::time::sleep(FAILURE_PAUSE).await;
            }
            tokio::time::sleep(STEP_PAUSE).await;
            drop(one);
        });
    }

    /// Leaves the descriptions on this machine, where they survive the loss of their file system.
    pub(crate) fn save_descriptions(&self, world: &Arc<World>) {
        let Some((fs, _)) = world.config.fs_named(FS_NAME) else {
            return;
        };
        let Ok(mut saved) = self.safety.saved.clone().try_lock_owned() else {
            return;
        };

        let revert = world.config.last_revert(fs).epoch;
        let version = (fs, revert, world.catalog.edition);
        if *saved == Some(version) || world.catalog.edition == Edition(0) {
            return;
        }

        let stopped = world.catalog.wholes().filter(|service| service.is_stopped);
        let notes: String = stopped
            .map(|service| format!("# {} is stopped.\n", service.title()))
            .collect();

        // The first line tells the text of a lost catalog from an earlier one of the same catalog.
        let since = match revert {
            Epoch(0) => String::new(),
            Epoch(number) => format!(" since epoch {number}"),
        };
        let text = format!(
            "# The services in file system {}{since}, for 'pulsar apply'.\n{notes}\n{}\n",
            fs.0,
            world.catalog.print()
        );
        let machine = self.machine.clone();
        self.node.spawn(async move {
            match machine.save_descriptions(text).await {
                Ok(()) => *saved = Some(version),
                Err(why) => {
                    tracing::warn!(
                        "this node has no current copy of the services' descriptions: {why}"
                    );
                    tokio::time::sleep(FAILURE_PAUSE).await;
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_catalog_follows_the_safest_data() {
        let mut config = reports::testing::three();
        let mut own = config.filesystems.values().next().unwrap().clone();
        own.name = FS_NAME.into();
        own.formatted = true;
        config.filesystems.insert(FsId(9), own);
        assert!(next_raise(&config).is_none());

        config.filesystems.values_mut().next().unwrap().copies = 3;
        assert!(matches!(
            next_raise(&config),
            Some((FS_NAME, FsSetting::Copies(3)))
        ));

        for fs in config.filesystems.values_mut() {
            fs.copies = 1;
        }
        assert!(matches!(
            next_raise(&config),
            Some((FS_NAME, FsSetting::Copies(2)))
        ));

        for node in config.nodes.values_mut().skip(1) {
            node.up = false;
        }
        assert!(next_raise(&config).is_none());
    }
}
