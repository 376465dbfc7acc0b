//! Keeps values of the layers above beside the catalog, where only root can read them and no
//! replication carries them away.

use crate::base::answers::Answers;
use crate::base::{Services, safety};
use crate::lock::Lock;
use crate::store::{self, Store};
use failure::{Failure, Outcome};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

impl Services {
    /// Reads a value. `None` if nobody has written it.
    pub async fn shared<T: DeserializeOwned>(&self, key: &str) -> Outcome<Option<T>> {
        if store::exists(&self.node.config()) {
            Store::open(&self.node).await?.get(key).await
        } else {
            Ok(None)
        }
    }

    /// Writes a value that no other node and no other task writes.
    pub async fn share_own(&self, key: &str, value: &impl Serialize) -> Outcome<()> {
        Store::open(&self.node)
            .await?
            .put(key, value, &|| true)
            .await
    }

    /// Changes a value that all nodes may change. The caller must poll this to its end.
    pub async fn change_shared<T>(
        self: &Arc<Self>,
        key: &str,
        change: impl FnOnce(&mut T),
        answers: &Answers,
    ) -> Outcome<()>
    where
        T: Serialize + DeserializeOwned + Default,
    {
        Box::pin(self.create_store(answers)).await?;
        let lock = self.lock_for_edit().await?;
        let changed = async {
            let store = Store::open(&self.node).await?;
            let mut value = store.get(key).await?.unwrap_or_default();
            change(&mut value);
            store
                .put(key, &value, &|| {
                    Lock::CATALOG.is_held(&self.node, lock.life)
                })
                .await
        };
        let changed = Box::pin(changed).await;
        self.end_editing().await;
        changed
    }

    /// Creates a file system for users' data with the copies of the safest one, unless it exists.
    /// Returns the number of its copies if this call has made it.
    pub async fn create_as_safe(&self, name: &str) -> Outcome<Option<u8>> {
        let config = self.node.config();
        let space = node::Space::Pooled(None);
        if config.fs_named(name).is_some_and(|(_, fs)| fs.formatted) {
            return Ok(None);
        }

        let safety::Protection { copies, spread } = safety::wanted(&config);
        let choice = cluster::config::Choice::default();
        let Err(error) = self
            .node
            .space
            .mkfs(name, copies, space, spread, choice)
            .await
        else {
            return Ok(Some(copies));
        };

        // Another node may create it at the same time.
        let made = Box::pin(self.node.mounts.filesystem(name)).await;
        made.map(|_| None)
            .map_err(|_| Failure::new(format!("cannot create file system {name}: {error}")))
    }
}
