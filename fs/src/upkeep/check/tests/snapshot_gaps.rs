//! Snapshots that have got no copy of a lost block.

use super::*;

#[tokio::test]
async fn snapshots_stay_named_after_the_damage_goes() {
    let p = planted().await;
    let first = p.snapshot().number;
    p.write_block(1).await;
    let second = p.snapshot().number;
    assert_eq!(p.fs.report().await.snapshot_gaps, [].into());

    p.fs.memory().damage(p.data_block(1));
    p.write_block(1).await;
    p.fs.memory().damage(p.dir.block());
    p.fs.repair_all().await.unwrap();
    p.snapshot();

    let found = p.fs.report().await;
    let gaps = [(p.file, [second].into()), (p.dir, [first, second].into())];
    assert_eq!(found.snapshot_gaps, gaps.into());
    assert!(found.is_sound(), "{:?}", found.issues);
}
