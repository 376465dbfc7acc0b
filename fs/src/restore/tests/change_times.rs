//! Tests that a backup by date finds the restored files, or that the restore says otherwise.

use super::*;

/// A snapshot has 100 files, which a program has removed since.
async fn remove_files(blocks: u32) -> (Scene, SnapshotPoint) {
    let mut scene = Scene::new(&[blocks]).await;
    let root = scene.fs.root();
    let home = scene.dir(root, "home").await;
    for number in 0..100 {
        scene.file_in(home, &format!("{number}"), 3).await;
    }

    let snapshot = scene.take_snapshot().await;
    scene.remove_tree(root, "home").await;
    (scene, snapshot)
}

/// The number of names whose change time is still that of the snapshot.
async fn count_old_times(scene: &Scene, snapshot: SnapshotPoint) -> u64 {
    let mut count = 0;
    for (path, (found, ..)) in Listing::of(&scene.fs).await.unwrap().0 {
        let (old, ..) = &scene.expected[&snapshot].0[&path];
        count += u64::from(found.ctime <= old.ctime);
    }
    count
}

#[tokio::test]
async fn restored_files_get_new_change_times() {
    let (mut scene, snapshot) = remove_files(2000).await;
    let plan = scene.plan(snapshot, &Scope::default(), MEANS).await;
    let restored = scene.apply(&plan).await;
    assert_eq!(count_old_times(&scene, snapshot).await, 0);
    assert_eq!(restored.old_change_times, 0);
    scene.verify("").await;
    scene.end("").await;
}

#[tokio::test]
async fn a_full_file_system_keeps_old_times() {
    let (mut scene, snapshot) = remove_files(560).await;
    let plan = scene.plan(snapshot, &Scope::default(), MEANS).await;
    let restored = scene.apply(&plan).await;
    scene.require_as_in(snapshot, "").await;
    assert_eq!(restored.old_change_times, 100);
    assert_eq!(count_old_times(&scene, snapshot).await, 100);
}

#[tokio::test]
async fn files_return_although_the_space_has_gone() {
    let (mut scene, snapshot) = remove_files(560).await;
    let mut plan = scene.plan(snapshot, &Scope::default(), MEANS).await;
    plan.change_time = crate::ops::ChangeTime::New;
    let restored = scene.apply(&plan).await;
    assert_eq!(restored.failures, []);
    scene.require_as_in(snapshot, "").await;

    let old_times = count_old_times(&scene, snapshot).await;
    assert!((1..100).contains(&old_times), "{old_times}");
    assert_eq!(restored.old_change_times, old_times);
}

#[tokio::test]
async fn returned_contents_get_a_new_change_time() {
    let mut scene = Scene::new(&[600]).await;
    let file = scene.file("a", 4).await;
    let snapshot = scene.take_snapshot().await;
    let model = crate::ops::Model::read(&scene.fs, file).await.unwrap();

    // A program such as `rsync --inplace` sets the old modification time again.
    scene.write(file, 0..4, 7).await.unwrap();
    scene.fs.take_attributes(file, &model).await.unwrap();
    let before = scene.fs.attributes(file).await.unwrap().ctime;
    scene.restore(snapshot, MEANS, "").await;
    assert!(scene.fs.attributes(file).await.unwrap().ctime > before);
}
