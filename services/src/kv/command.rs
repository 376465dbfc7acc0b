//! The commands of `pulsar kv` that services do not have.

use crate::admin::{Answers, find_as, note};
use crate::groups::catalog::{Catalog, IMAGE_SUFFIX, Service};
use crate::journal::Files;
use crate::spec::Kind;
use crate::store::{FS_NAME, Store};
use crate::{Name, Services};
use cluster::config::Level;
use node::failure::{Context, Failure, Outcome};
use node::report::answer::{Answer, FsSetting};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The size of one piece of an export.
const PIECE_BYTES: usize = 64 << 10;
/// How often an export reads a log that its owner keeps replacing.
const ATTEMPTS: usize = 5;
/// How long a command waits for the nodes to listen, and the pause between its looks.
const LISTEN_TIME: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(50));

impl Services {
    /// Prepares the cluster for the first seat with data of its own.
    pub(crate) async fn admit_data(&self, before: &Catalog, next: &Catalog) -> Outcome<()> {
        let has_data = |catalog: &Catalog| catalog.services.iter().any(Service::has_data);
        if has_data(before) || !has_data(next) {
            return Ok(());
        }
        self.node.require(Level::CALLS).await?;
        let config = self.node.config();
        if config.fs_named(FS_NAME).is_some_and(|(fs, _)| config.limit_of(fs).is_some()) {
            Box::pin(self.node.fs_set(FS_NAME, FsSetting::Limit(None), false, &mpsc::channel(1).0)).await?;
        }
        Ok(())
    }

    /// Deletes the data that belongs to no seat of this catalog, and to none of a later one.
    pub(crate) async fn sweep(&self, catalog: &Catalog) -> Outcome<()> {
        let (store, keys) = (Store::open(&self.node).await?, Vec::from_iter(catalog.services.iter().map(Service::data_key)));
        let is_left = |key: &str| {
            Service::birth_in(key).is_some_and(|born| born <= catalog.edition)
                && !keys.contains(&key.trim_end_matches(IMAGE_SUFFIX).into())
        };
        Box::pin(store.remove(is_left)).await.context(|| format!("cannot delete old data in file system {FS_NAME}"))
    }

    /// Waits until each node has tried to listen for the clients of these services. Fails if none can.
    pub(crate) async fn until_listening(&self, names: &[Name], answers: &Answers) -> Outcome<()> {
        let began = Instant::now();
        for name in names {
            let (address, listeners) = loop {
                let world = self.look().await?;
                let Some(service) = world.catalog.get(name) else { break Default::default() };
                let listeners = world.listeners(service);
                if !listeners.are_late || began.elapsed() >= LISTEN_TIME.0 {
                    break (service.door().map(|door| door.address), listeners);
                }
                sleep(LISTEN_TIME.1).await;
            };
            let Some(address) = address else { continue };
            if listeners.open.is_empty() {
                let why = listeners.faults.first().map_or("a port below 1024 needs 'pulsar allow root'", |why| why);
                return Err(Failure::new(format!(
                    "no node listens for {name}: {why}\nthe nodes keep trying; free the port, or choose another one with 'pulsar apply'"
                )));
            }
            note(answers, format!("{name} listens on {address} of {}", listeners.open.join(", "))).await;
            for fault in listeners.faults {
                note(answers, format!("warning: {fault}")).await;
            }
        }
        Ok(())
    }

    /// Sends a store as commands. It reads the logs, so it needs no owner.
    pub(crate) async fn export(&self, name: &Name, answers: &Answers) -> Outcome<String> {
        let (world, store) = (self.look().await?, Store::open(&self.node).await?);
        find_as(&world.catalog, name, Kind::Store)?;
        let parts = Vec::from_iter(world.catalog.parts(name));
        for (done, part) in parts.iter().enumerate() {
            let _ = answers.try_send(Answer::Progress {
                text: format!("reading {name}"),
                done: done as u64,
                total: parts.len() as u64,
            });
            let key = part.data_key();
            let read = async || super::load(&mut Files::open(&store, &key).await?.read().await?, part).await;
            let mut loaded = read().await;
            for _ in 1..ATTEMPTS {
                if loaded.is_err() {
                    loaded = read().await;
                }
            }
            let (snapshot, mut piece) = (loaded?.0.snapshot(), Vec::new());
            let mut commands = snapshot.export().peekable();
            while let Some(command) = commands.next() {
                piece.extend_from_slice(&command);
                if piece.len() >= PIECE_BYTES || commands.peek().is_none() {
                    answers.send(Answer::output(&std::mem::take(&mut piece))).await.context(|| "the client has left".into())?;
                }
            }
        }
        Ok(String::new())
    }
}
