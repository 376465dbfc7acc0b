//! A lost tag costs its own block, and none of its neighbours.

use super::*;
use cluster::config::{Snapshot, Title};

const BLOCK: u64 = BLOCK_SIZE as u64;

impl Planted {
    /// The place of one of the file's blocks.
    pub(super) fn data_block(&self, offset: u64) -> BlockNo {
        let wanted = (Kind::Data, self.file.0, offset);
        let mut image = self.fs.memory().image().into_iter();
        let found = image.find(|(_, (tag, _))| (tag.kind, tag.owner, tag.offset) == wanted);
        found.unwrap().0
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        self.fs.memory().take_snapshot(Title::default());
        self.fs.disk().snapshots().all.last().unwrap().clone()
    }

    pub(super) async fn write_block(&self, offset: u64) {
        let payload = Payload::new(0, &[7; BLOCK_SIZE]);
        let at = At::Offset(offset * BLOCK);
        self.fs.write(self.file, at, payload, false).await.unwrap();
    }
}

async fn can_read(fs: &FileSystem, file: Ino, offset: u64) -> bool {
    fs.read(file, offset * BLOCK, 1).await.is_ok()
}

#[tokio::test]
async fn a_lost_tag_is_no_wrong_pointer() {
    let p = planted().await;
    p.fs.memory().lose_tag(p.data_block(1));

    let found = p.fs.report().await;
    assert!(!found.is_sound());
    assert_eq!(p.fs.plan_repair(&found).await, []);
}

#[tokio::test]
async fn snapshots_keep_neighbours_of_lost_tags() {
    let p = planted().await;
    let snapshot = p.snapshot();
    p.fs.memory().lose_tag(p.data_block(1));
    p.fs.truncate(p.file, BLOCK).await.unwrap();

    assert_eq!(p.fs.plan_repair(&p.fs.report().await).await, []);
    p.fs.repair_all().await.unwrap();
    assert!(can_read(&p.fs.as_of(&snapshot), p.file, 2).await);
}

#[tokio::test]
async fn lost_tags_hide_no_leaks() {
    let p = planted().await;
    let tag = p.tag(p.data_block(0));
    let block = |index| BlockNo::new(MirrorId(1), index);
    for index in 3000..3003 {
        p.fs.memory().overwrite(block(index), tag, sld::ZEROS);
    }
    p.fs.memory().lose_tag(block(3001));
    p.fs.memory().lose_tag(p.data_block(0));

    assert_eq!(p.collect(false).await.leaked, 2);
}

#[tokio::test]
async fn trees_are_rebuilt_beside_lost_tags() {
    let p = planted().await;
    for n in 2..600 {
        p.write_block(2 * n).await;
    }
    let mut leaves = p.fs.memory().image();
    leaves.retain(|_, (tag, _)| tag.kind == Kind::Extents && tag.offset > 0);
    let (leaf, (tag, _)) = leaves.pop_first().unwrap();
    p.fs.memory().lose_tag(leaf);
    p.fs.memory().lose_tag(p.data_block(1));

    p.fs.repair_all().await.unwrap();
    assert!(can_read(&p.fs, p.file, tag.offset).await);
    assert!(!can_read(&p.fs, p.file, 1).await, "it became a hole");
}

#[tokio::test]
async fn data_outlives_its_name_and_inode() {
    let p = planted().await;
    p.fs.memory().lose_tag(p.file.block());
    p.fs.memory().lose_tag(p.fs.root().block());

    assert!(p.fs.repair_all().await.unwrap().is_clean());
    assert_eq!(p.fs.attributes(p.file).await.unwrap().size, 3 * BLOCK);
}

#[tokio::test]
async fn lost_tags_hide_no_changed_file() {
    let p = planted().await;
    let from = p.snapshot();
    p.write_block(0).await;
    let to = p.snapshot();
    let scope = crate::transfer::Scope::default();
    let diff = async || p.fs.diff(&from, &to, &scope, &mut |_, _, _| {}).await;

    p.fs.memory().lose_tag(p.data_block(2));
    assert_eq!(diff().await.unwrap().len(), 1, "data is no inode");

    p.fs.memory().lose_tag(p.block_of(Kind::Archive, p.file));
    p.fs.memory().lose_tag(p.file.block());
    let lines = diff().await.unwrap();
    assert!(
        matches!(lines[..], [crate::transfer::Difference::Unreadable(_)]),
        "{lines:?}"
    );
}
