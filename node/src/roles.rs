//! Changes the role of a file system between the sites.
//!
//! Invariant: a change returns only after each node that answers knows it, and has flushed what it
//! had written before.

use crate::failure::Outcome;
use crate::node::Node;
use crate::report::events::Kind;
use crate::snapshots::schedule::{self, Periods};
use cluster::FsId;
use cluster::config::{Command, PoolCommand, Role, SiteCommand, Snapshot};

impl Node {
    /// Changes the record of a file system's role and replications.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn change_sites(&self, fs: FsId, command: SiteCommand) -> Outcome<()> {
        let before = self.config().snapshots_of(fs).sites.changes;
        self.propose(Command::Pool(PoolCommand::Sites(fs, command)))
            .await?;
        let config = self.config();
        let sites = &config.snapshots_of(fs).sites;
        if let Some(name) = config
            .filesystems
            .get(&fs)
            .map(|info| &info.name)
            .filter(|_| sites.changes != before)
        {
            self.spread_revision(&config, fs).await;
            let text = match sites.role {
                Some(Role::Replica) => {
                    format!("{name} is a replica now, so programs can only read it")
                }
                Some(Role::Promoting) => format!("{name} refuses its source now"),
                _ => {
                    format!("{name} is promoted: programs can write, and it refuses its old source")
                }
            };
            self.events().add(Kind::Task, false, text);
        }

        Ok(())
    }

    /// Makes a replica writable as it is, stops its receiver, and refuses its old source from now
    /// on. Returns whether it was a replica. Other file systems stay as they are.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn promote(&self, fs: FsId) -> Outcome<bool> {
        let is_replica = self.config().snapshots_of(fs).sites.is_read_only();
        if is_replica {
            self.change_sites(fs, SiteCommand::Promote).await?;
        }
        Ok(is_replica)
    }

    /// Ends a received snapshot that no stream needs. The schedule of a replica takes it over, if
    /// its period has none yet.
    ///
    /// # Errors
    /// If the cluster refuses that. Without a majority this waits.
    pub async fn retire_received(&self, fs: FsId, snapshot: &Snapshot) -> Outcome<()> {
        let config = self.config();
        let taken = snapshot.title.taken;
        let all = config.snapshots_of(fs);
        let is_wanted = Periods::of(&config, fs)
            .is_some_and(|periods| periods.is_due(&schedule::taken(all), taken));
        if is_wanted && all.sites.role.is_some() && snapshot.has_arrived_whole() {
            // Its holder may know it by its name.
            let is_held = config.retention_of(fs).holds(snapshot.number);
            let name = if is_held {
                snapshot.title.name.clone()
            } else {
                schedule::name_at(taken)
            };
            self.change_sites(fs, SiteCommand::Keep(snapshot.number, name))
                .await
        } else {
            self.delete_snapshots(fs, [snapshot.number].into()).await
        }
    }
}
