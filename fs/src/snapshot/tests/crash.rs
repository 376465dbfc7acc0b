//! Takes a snapshot before each short sequence of operations, and mounts every state that a crash
//! can leave.
//!
//! The snapshot stays as it was: at once, after further changes, and after the collector. Its
//! deletion frees all that it held.
//!
//! `PULSAR_CRASH_LENGTH` sets the number of operations; the default is 1.

use super::Scene;
use crate::NewNode;
use crate::ops::tests::ROOT;
use crate::ops::tests::exhaustive::{OPERATIONS, perform};
use crate::planted::{self, Bug};
use crate::store::inode::Ino;
use crate::testing::crash::Graph;
use cluster::config::SnapshotPoint;

async fn prepare() -> (Scene, Ino) {
    let mut scene = Scene::new(&[96]).await;
    let dir = scene
        .fs
        .make(&ROOT, scene.fs.root(), b"dir", NewNode::Directory, 0o755)
        .await
        .unwrap()
        .ino;
    scene.file("a", 2).await;
    scene.file("b", 1).await;
    scene.take_snapshot().await;
    (scene, dir)
}

async fn check_state(mut scene: Scene, context: &str) {
    scene.verify(context).await;
    let report = scene.fs.report().await;
    assert!(report.is_sound(), "{context}: {:?}", report.issues);
    assert_eq!(report.snapshot_gaps, [].into(), "{context}");
    // A block that the crash has leaked then belongs to a removed inode.
    let _ = scene.fs.unlink(&ROOT, scene.fs.root(), b"a").await;
    scene.collect().await;
    scene.verify(context).await;
    scene.require_tidy(context).await;
    scene.end(context).await;
}

/// Returns the number of states.
async fn check_crashes(
    scene: &mut Scene,
    context: &str,
    run: impl AsyncFnOnce(&mut Scene),
) -> usize {
    let before = scene.record();
    run(scene).await;
    let graph = Graph::new(&scene.fs.memory().recorded());
    let states = graph.all_closed(1_000_000).expect("few enough states");
    for state in &states {
        check_state(
            scene.crashed(&before, &graph, state),
            &format!("{context}, versions {state:?}"),
        )
        .await;
    }
    states.len()
}

async fn crash_workloads() {
    let length = std::env::var("PULSAR_CRASH_LENGTH").map_or(1, |length| length.parse().unwrap());
    let mut states = 0;
    for number in 0..OPERATIONS.pow(length) {
        let operations =
            Vec::from_iter((0..length).map(|digit| number / OPERATIONS.pow(digit) % OPERATIONS));
        let (mut scene, dir) = prepare().await;
        let run = async |scene: &mut Scene| {
            for (operation, byte) in operations.iter().zip(2..) {
                // Some operations need a name that only others make.
                let _ = perform(&scene.fs, dir, *operation, byte).await;
            }
        };
        states += check_crashes(&mut scene, &format!("{operations:?}"), run).await;
    }

    println!("{states} crash states");
    assert!(states > 100);
}

#[test]
fn no_crash_changes_a_snapshot() {
    use Bug::{
        CollectorFrees, OverwriteBeforeRecord, RecordBeforeCopy, RecordBeforePointer,
        RecordBeforeUnlink,
    };

    let order = [
        RecordBeforeCopy,
        RecordBeforePointer,
        OverwriteBeforeRecord,
        RecordBeforeUnlink,
    ];
    planted::require_found(
        &[&order[..], &[CollectorFrees, Bug::RemovedOwnsNothing]].concat(),
        crash_workloads,
    );
}

async fn crash_expiries() {
    let mut states = 0;
    // A write, a truncation and a removal, before and after a second snapshot.
    for (first, second) in [(9, 9), (9, 7), (11, 9), (7, 5)] {
        for deleted in [
            &[SnapshotPoint(1)][..],
            &[SnapshotPoint(2)],
            &[SnapshotPoint(1), SnapshotPoint(2)],
        ] {
            let (mut scene, dir) = prepare().await;
            perform(&scene.fs, dir, first, 2).await.unwrap();
            scene.take_snapshot().await;
            perform(&scene.fs, dir, second, 3).await.unwrap();
            scene.delete(&deleted.iter().copied().collect());
            let context = format!("{first}, {second}, without {deleted:?}");
            states += check_crashes(&mut scene, &context, async |scene| scene.expire().await).await;
        }
    }

    println!("{states} crash states");
    assert!(states > 100);
}

#[test]
fn no_crash_spoils_an_expiry() {
    planted::require_found(&[Bug::FreeBeforeUnrecord], crash_expiries);
}
