//! Captures the present in a snapshot, for a comparison or before a restore.
//!
//! Invariants:
//! - The snapshot covers only the nearest directory with a quota around each path. Every file that
//!   it covers needs space for its overwrites, so a wider one could fail the neighbours' writes.
//! - It never sets a quota. A path without one around it needs the whole file system.
//!
//! Excludes: the scope itself, and the snapshot point (`node::snapshots`).

use super::{Meter, Opened};
use cluster::config::{Expiry, Origin, Snapshot};
use failure::{Context, Outcome};
use fs::transfer::record::Path;
use fs::{FileKind, FsError};
use node::{PreparedScope, in_full};
use reports::names::show_path;
use reports::rules::schedule::name_at;
use reports::rules::scope_paths::normal_paths;

/// How long a snapshot of the present lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// It is hidden, and ends with its [`Side`].
    Passing,
    /// It is a `before-restore` snapshot with the usual expiry.
    Usual,
    /// It is a `before-restore` snapshot that only an administrator deletes.
    Forever,
}

/// One side of a comparison. A hidden snapshot ends with it.
pub(super) struct Side {
    fs: Opened,
    pub(super) snapshot: Snapshot,
}

impl Drop for Side {
    fn drop(&mut self) {
        if self.snapshot.passing_for().is_none() {
            return;
        }

        let fs = self.fs.clone();
        let snapshot = self.snapshot.clone();
        self.fs.node.spawn(async move {
            if let Err(error) = fs.delete([&snapshot].into_iter()).await {
                tracing::warn!("cannot delete the snapshot of a comparison: {error}");
            }
        });
    }
}

impl Opened {
    /// A snapshot as one side of a comparison. Without one, the side is the present of `paths`.
    pub(super) async fn side(
        &self,
        snapshot: Option<Snapshot>,
        paths: &[Path],
        meter: &Meter,
    ) -> Outcome<Side> {
        let Some(snapshot) = snapshot else {
            return self.capture_present(paths, Lifetime::Passing, meter).await;
        };
        let fs = self.clone();
        Ok(Side { fs, snapshot })
    }

    /// Takes a snapshot that shows these paths with all below them. They need not exist.
    pub(super) async fn capture_present(
        &self,
        paths: &[Path],
        lifetime: Lifetime,
        meter: &Meter,
    ) -> Outcome<Side> {
        let scope = Box::pin(self.scope_around(paths, lifetime, meter)).await?;
        meter.set("taking a snapshot", 0, 0);

        // A caller that gives up must not leave a hidden snapshot without its `Side`.
        let fs = self.clone();
        in_full(async move {
            let snapshot = fs.take_present(scope, lifetime).await?;
            Ok(Side { fs, snapshot })
        })
        .await
    }

    async fn take_present(
        &self,
        scope: Option<PreparedScope>,
        lifetime: Lifetime,
    ) -> Outcome<Snapshot> {
        let expiry = match lifetime {
            Lifetime::Passing => None,
            Lifetime::Usual => Some(self.node.snapshots.usual_expiry()),
            Lifetime::Forever => Some(Expiry::Never),
        };
        let (name, origin) = if lifetime == Lifetime::Passing {
            ("present".to_owned(), self.passing())
        } else {
            let now_s = self.node.base.checked_date_s().await;
            (format!("before-restore-{}", name_at(now_s)), Origin::Manual)
        };

        let Some(scope) = scope else {
            return self.take_until(&name, origin, None, expiry).await;
        };
        let take = |free| {
            self.node
                .snapshots
                .take_scoped(scope.clone(), free, origin.clone(), expiry)
        };
        self.under_free_name(&name, take).await
    }

    /// The smallest scope that has these paths. `None` stands for the whole file system.
    async fn scope_around(
        &self,
        paths: &[Path],
        lifetime: Lifetime,
        meter: &Meter,
    ) -> Outcome<Option<PreparedScope>> {
        let mut borders = Vec::new();
        for path in paths {
            match self.border_around(path).await? {
                Some(border) => borders.push(border),
                None => return Ok(None),
            }
        }

        let borders = normal_paths(&borders);
        let mut progress = |text: &str, done, total| meter.set(text, done, total);
        let node = &self.node;
        let prepared = if lifetime == Lifetime::Passing {
            let within = Vec::from_iter(paths.iter().map(|path| path.0.to_vec()));
            node.snapshots
                .prepare_scope_within(&self.name, &borders, &within, &mut progress)
                .await
        } else {
            node.snapshots
                .prepare_scope(&self.name, &borders, &mut progress)
                .await
        };
        match prepared {
            Ok(Ok(scope)) => Ok(Some(scope)),
            // Damage or a lack of space can rule a scope out, and then a restore is needed most.
            Ok(Err(why)) | Err(why) => {
                tracing::info!(
                    "the snapshot of the present covers all of {}: {why}",
                    self.name
                );
                Ok(None)
            }
        }
    }

    /// The nearest directory with a quota that is this path or lies above it, besides the root.
    async fn border_around(&self, path: &Path) -> Outcome<Option<String>> {
        if !self.fs.has_quotas() {
            return Ok(None);
        }

        let mut dir = path.clone();
        while let Some((above, _)) = dir.split() {
            // A scope stores its paths as text, and messages show them as they are.
            if let Ok(text) = str::from_utf8(&dir.0)
                && !text.contains(char::is_control)
                && self.is_border(&dir).await?
            {
                return Ok(Some(text.to_owned()));
            }
            dir = above;
        }
        Ok(None)
    }

    async fn is_border(&self, dir: &Path) -> Outcome<bool> {
        let project = match self.fs.lookup_path(&dir.0).await {
            Ok(found) if found.kind == FileKind::Directory => self.fs.project_at(found.ino).await,
            other => other.map(|_| None),
        };
        match project {
            Ok(project) => Ok(project.is_some()),
            Err(FsError::NotFound | FsError::NotDirectory | FsError::Stale) => Ok(false),
            Err(error) if error.is_damage() => Ok(false),
            Err(error) => {
                Err(error).context(|| format!("cannot find {} in {}", show_path(&dir.0), self.name))
            }
        }
    }
}
