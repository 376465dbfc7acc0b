//! Scatters every new copy. The planner would do that only on a fragmented disk, which few runs
//! have.
//!
//! Each copy keeps the regions that the planner has chosen, in another order. So the planner's
//! counts of the space stay right.

use cluster::config::{
    Applied, Command, Config, CopyMap, Level, Life, NewCopy, NewMirror, PlanStep, PoolCommand,
    Position, Runs,
};
use cluster::node::{Findings, Predecessor, Role, StorePosition};
use cluster::{
    BoxFuture, Cluster, DiskId, Epoch, Incarnation, Instant, Layer, NodeId, ProposeError,
    Transport, View, watch,
};
use mirror::REGION_BLOCKS;
use std::sync::Arc;
use std::time::Duration;

/// A disk of this size gets mirrors of two regions.
pub(super) const DISK_BLOCKS: u64 = 38 * REGION_BLOCKS as u64;

/// The same regions in descending order. On each third disk, only the first one goes to the end.
fn shuffled(disk: DiskId, map: &CopyMap, blocks: u32) -> Runs {
    let size = u64::from(REGION_BLOCKS);
    let areas = map.areas(0..blocks);
    let mut regions = Vec::from_iter(areas.flat_map(|area| area.start / size..area.end / size));
    if disk.0.is_multiple_of(3) {
        regions.rotate_left(1);
    } else {
        regions.reverse();
    }
    let places = regions.into_iter().map(|region| region..region + 1);
    let runs = Runs::laying(&map.backed(blocks), places);
    runs.expect("the regions of a copy do not overlap")
}

fn scattered(config: &Config, step: &PlanStep) -> Option<PlanStep> {
    if let Some(NewMirror { fs, blocks, copies }) = step.new_mirror() {
        let copies = copies
            .iter()
            .map(|(disk, map)| (*disk, shuffled(*disk, map, blocks)));
        return Some(PlanStep::AddScatteredMirror(fs, blocks, copies.collect()));
    }

    if let PlanStep::Refill(mirror, additions) = step {
        let blocks = config.mirrors.get(mirror)?.blocks;
        let additions = additions.iter().map(|(disk, runs)| {
            let places = CopyMap::scattered(runs.clone());
            (*disk, shuffled(*disk, &places, blocks))
        });
        return Some(PlanStep::Refill(*mirror, additions.collect()));
    }

    let NewCopy {
        mirror,
        disk,
        map,
        role,
    } = step.new_copy()?;
    let runs = shuffled(disk, &map, config.mirrors.get(&mirror)?.blocks);
    Some(PlanStep::AddScatteredCopy(mirror, disk, runs, role))
}

/// A cluster that rewrites the plans which its node proposes.
pub(super) struct Scattering(pub Arc<dyn Cluster>);

impl Cluster for Scattering {
    fn propose(&self, mut command: Command) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        let config = self.0.view().borrow().config.clone();
        if let Command::Pool(PoolCommand::Steps(_, steps)) = &mut command
            && config.level >= Level::GUARDS
        {
            for step in steps {
                if let Some(other) = scattered(&config, step) {
                    *step = other;
                }
            }
        }
        self.0.propose(command)
    }

    fn local(&self) -> NodeId {
        self.0.local()
    }
    fn view(&self) -> watch::Receiver<Arc<View>> {
        self.0.view()
    }
    fn lease_until(&self) -> Instant {
        self.0.lease_until()
    }
    fn now(&self) -> Instant {
        self.0.now()
    }
    fn waited_since(&self, then: Instant) -> Duration {
        self.0.waited_since(then)
    }
    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.0.sleep(time)
    }
    fn lease_valid(&self) -> bool {
        self.0.lease_valid()
    }
    fn finish(&self, epoch: Epoch, layer: Layer) {
        self.0.finish(epoch, layer);
    }
    fn finished(&self) -> Layer {
        self.0.finished()
    }
    fn position(&self) -> u64 {
        self.0.position()
    }
    fn expect_restart(&self, node: NodeId) {
        self.0.expect_restart(node);
    }
    fn has_exited(&self, life: Life) -> bool {
        self.0.has_exited(life)
    }
    fn own_since(&self) -> Incarnation {
        self.0.own_since()
    }
    fn is_restored(&self) -> bool {
        self.0.is_restored()
    }
    fn predecessor(&self) -> Option<Predecessor> {
        self.0.predecessor()
    }
    fn set_role(&self, role: Role, has: bool) {
        self.0.set_role(role, has);
    }
    fn store_position(&self) -> Option<StorePosition> {
        self.0.store_position()
    }
    fn note_position(&self, disk_uuid: [u8; 16], position: Position) {
        self.0.note_position(disk_uuid, position);
    }
    fn findings(&self) -> Findings {
        self.0.findings()
    }
    fn transport(&self) -> Arc<dyn Transport> {
        self.0.transport()
    }
}
