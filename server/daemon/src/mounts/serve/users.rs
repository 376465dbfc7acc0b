//! Tells a restore on any node which programs of this one write or run its files.

use crate::mounts::Mounts;
use cluster::FsId;
use fs::Ino;
use fuse::Reliance;
use reports::users::{FileUse, FileUser};
use std::collections::BTreeSet;
use std::sync::Arc;

impl Mounts {
    /// Begins to answer the restores.
    pub(crate) fn answer_for_users(self: &Arc<Self>) {
        let own = Arc::downgrade(self);
        self.node
            .snapshots
            .answer_for_users(Arc::new(move |fs, files| {
                let mounts = own.upgrade();
                Box::pin(async move { mounts?.users_of(fs, files).await })
            }));
    }

    /// `None` if this node cannot tell now.
    async fn users_of(&self, fs: FsId, files: BTreeSet<Ino>) -> Option<Vec<FileUser>> {
        // The programs of the previous daemon still have their files open.
        if !self.state.lock().has_restored {
            return None;
        }
        let Some(server) = self.servers.lock().await.get(&fs).cloned() else {
            return Some(Vec::new());
        };

        if files.is_empty() {
            server.write_back_stores().await;
            return Some(Vec::new());
        }

        let search = tokio::task::spawn_blocking(move || server.reliant_programs(&files));
        let warn = |error: &_| tracing::warn!("cannot find the users of some files: {error}");
        let programs = search.await.ok()?.inspect_err(warn).ok()?;

        let mut users = Vec::new();
        for program in programs {
            let how = match program.reliance {
                Reliance::Writes => FileUse::Writes,
                Reliance::Runs => FileUse::Runs,
            };
            users.push(self.node.snapshots.own_user(program.ino, how, program.pid));
        }
        Some(users)
    }
}
