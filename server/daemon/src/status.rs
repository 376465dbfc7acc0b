//! Joins the reports of all parts into the status.

use crate::commands::Commands;
use crate::mounts::report::{delegations, events, hidden, twice};
use crate::{fullness, quotas, timeouts};
use cluster::shell::clock::unix_seconds;
use cluster::shell::heap;
use reports::status::Status;
use std::time::Duration;

/// How long the background reuses a reading of the quotas. That is less than a problem must last,
/// so no problem begins on the word of one reading.
const FRESH_IN_BACKGROUND: Duration = Duration::from_secs(25);

impl Commands {
    /// The report of all layers.
    pub(crate) async fn status(&self) -> Status {
        let mut status = self.status_of_layers(quotas::FRESH).await;
        let problem_count = status.problems.len();
        // This comes first, because `hidden` drops the mounts that only containers have.
        events::add_to(&mut status, unix_seconds());
        hidden::add_to(&mut status.mounts).await;
        twice::add_to(&mut status, &self.mounts);
        delegations::add_to(&mut status);
        debug_assert_eq!(
            status.problems.len(),
            problem_count,
            "only notes may lack events"
        );
        status
    }

    /// The report for the events, the alerts and the history. It has all problems, but lacks the
    /// notes about this machine's mounts, which would need a search of their directories.
    pub(crate) async fn status_in_background(&self) -> Status {
        self.status_of_layers(FRESH_IN_BACKGROUND).await
    }

    /// Figures that need a reading of a file system may be as old as `fresh`.
    async fn status_of_layers(&self, fresh: Duration) -> Status {
        let of_node = async {
            let mut status = self.node.status(self.mounts.list()).await;
            self.snapshot_space.add_to(&self.node, &mut status).await;
            status
        };
        let quotas = async {
            if !self.node.cluster().lease_valid() {
                return quotas::FullAccounts::new();
            }
            self.quotas.full(&self.node, fresh).await
        };
        let (mut status, quotas, services, (volumes, drivers)) = tokio::join!(
            Box::pin(of_node),
            quotas,
            self.services.overview(),
            Box::pin(self.volumes_overview(fresh))
        );
        let free_page_bytes = sld::blocks::slabs::free_bytes() as u64;
        status.heap_bytes = heap::live_bytes().saturating_sub(free_page_bytes);
        services.add_to(&mut status);
        self.report_addresses(&mut status);
        if status.current {
            reports::volumes::add_to(&mut status, volumes, drivers);
            fullness::add_quota_notes(&mut status, &quotas);
            for problem in self.quotas.lost_limits(&self.node) {
                status.raise(problem);
            }
            status.unread_quotas = self.quotas.unread(&self.node);
        }
        fullness::add_forecasts(&mut status, |fs| self.charts.growth_bytes_per_day(fs));

        let status = timeouts::report(status);
        self.problem_events.replays.check(&status);
        status
    }
}
