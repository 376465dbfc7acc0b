//! Mirrors that appear within an epoch.

use super::*;
use crate::REGION_BLOCKS;
use cluster::config::{Applied, PlanStep, PoolCommand};

#[tokio::test(start_paused = true)]
async fn only_new_mirrors_wait_for_laggards() {
    let world = World::with_size(1, 3, 2, REGION_BLOCKS).await;
    let former = world.group.config().mirrors[&MirrorId(3)].clone();
    world.group.change(|config| {
        config.mirrors.remove(&MirrorId(3));
        for fs in config.filesystems.values_mut() {
            fs.mirrors.truncate(2);
        }
    });

    let areas: Vec<_> = former
        .members
        .iter()
        .map(|copy| (copy.disk, copy.map.addr(0).unwrap()))
        .collect();
    let writer = areas[0].0.0;
    let laggard = 6 - areas[0].0.0 - areas[1].0.0;
    within(60, world.at(writer).region_free(M, 0))
        .await
        .unwrap();

    world.group.set_lagging(Some(NodeId(laggard)));
    let steps = vec![PlanStep::AddMirror {
        fs: former.fs,
        blocks: former.blocks,
        areas,
    }];
    let growth = cluster::Command::Pool(PoolCommand::Steps(world.group.config().revision(), steps));
    assert_eq!(world.group.apply(&growth), Applied::Ok);

    let mut new = world.at(writer).region_free(MirrorId(4), 0);
    assert!(
        tokio::time::timeout(Duration::from_secs(5), &mut new)
            .await
            .is_err(),
        "the laggard would meet an unknown mirror"
    );

    within(1, world.at(writer).submit(M, group(vec![write(10, 1)])))
        .await
        .unwrap();
    within(1, world.at(writer).region_free(M, 0)).await.unwrap();
    world.group.set_lagging(None);
    within(1, new).await.unwrap();
}
