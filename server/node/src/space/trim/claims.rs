//! Trims at once for a writer or a command that lacks the space which other file systems leave
//! empty.
//!
//! Invariant: programs that keep meeting a full pool spend at most a tenth of the time here.

use super::name_of;
use super::pace::TrimPace;
use crate::base::space_claims::Claimant;
use crate::space::SpaceTopic;
use cluster::config::Absentees;
use cluster::{Config, FsId, VecMap};
use std::sync::Arc;
use tokio::time::Instant;

/// A search that has brought nothing is followed by a rest that is this many times as long.
const REST_FACTOR: u32 = 9;

impl SpaceTopic {
    /// Serves the claims of this node until it stops.
    pub(crate) async fn serve_claims(self: Arc<Self>) {
        let mut paces = VecMap::<FsId, TrimPace>::new();
        let mut rests_until = Instant::now();
        while let Some(claim) = self.base.space_claims.next().await {
            let began = Instant::now();
            match claim.claimant {
                Claimant::Command => self.trim_for_command().await,
                Claimant::Writer(_) if began < rests_until => {}
                Claimant::Writer(fs) => {
                    if self.trim_for_writer(fs, &mut paces).await == 0 {
                        rests_until = Instant::now() + began.elapsed() * REST_FACTOR;
                    }
                }
            }
        }
    }

    /// The file systems that could give space back without any absent member's consent.
    fn shrinkable(&self, config: &Config) -> Vec<FsId> {
        let nobody = Absentees::default();
        let mut all = Vec::from_iter(config.filesystems.keys().copied());
        all.retain(|fs| {
            config.has_nodes_except(&nobody)
                && !self.damage.keeps_remains(*fs)
                && config.may_shrink(*fs, &nobody)
        });
        all
    }

    async fn trim_for_command(&self) {
        for fs in self.shrinkable(&self.base.config()) {
            // The command then refuses with its own reason.
            if let Err(error) = self.trim(fs, &Absentees::default(), false).await {
                tracing::info!("{error}");
            }
        }
    }

    /// Returns the number of blocks that the other file systems have given back.
    async fn trim_for_writer(&self, needy: FsId, paces: &mut VecMap<FsId, TrimPace>) -> u64 {
        let nobody = Absentees::default();
        let config = self.base.config();
        paces.retain(|fs, _| config.filesystems.contains_key(fs));
        if config.filesystems.len() == 1 || !config.lacks_pool_space(needy) {
            return 0;
        }

        let mut given = 0;
        for fs in self.shrinkable(&config) {
            if fs == needy {
                continue;
            }

            self.mounts.free_everywhere(fs).await;
            let vacancy = match self.base.sld().disk(fs).vacancy(&nobody).await {
                Ok(vacancy) => vacancy,
                Err(error) => {
                    tracing::info!("the trim of {} must wait: {error}", name_of(&config, fs));
                    continue;
                }
            };

            let size = self.base.config().size_of(fs);
            let pace = paces.entry(fs).or_default();
            self.release_dispensable(fs, vacancy.mirrors, &nobody).await;
            self.trim_dispensable_regions(fs, &vacancy.regions, &nobody, pace)
                .await;
            given += size.saturating_sub(self.base.config().size_of(fs));
        }
        given
    }
}
