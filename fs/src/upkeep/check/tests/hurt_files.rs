//! The search for the files that need unreadable blocks, and the freeing of unused ones.

use super::*;
use crate::upkeep::check::hurt::{Hurt, LostBlock, Unreadable};

impl Planted {
    async fn search(&self, unreadable: &Unreadable) -> Hurt {
        let disk = self.fs.shared_disk();
        Hurt::search(disk, unreadable, &mut |_, _, _| {})
            .await
            .unwrap()
    }

    fn lose(&self, block: BlockNo, has_older: bool) -> Unreadable {
        self.fs.memory().damage(block);
        let tag = Some(self.tag(block));
        let older = tag.filter(|_| has_older);
        Unreadable {
            lost: [(block, LostBlock { tag, older })].into(),
            ..Unreadable::default()
        }
    }

    async fn free_untagged(&self, blocks: &[BlockNo]) -> u64 {
        for block in blocks {
            self.fs.memory().lose_tag(*block);
        }
        self.fs
            .free_untagged(blocks.to_vec(), &|| Box::pin(async {}), &mut |_, _, _| {})
            .await
            .unwrap()
    }
}

#[tokio::test]
async fn only_snapshots_with_the_block_are_named() {
    let p = planted().await;
    p.snapshot();
    p.write_block(1).await;
    let sharing = p.snapshot().number;
    p.write_block(0).await;
    let unreadable = p.lose(p.data_block(1), false);

    for is_live in [true, false] {
        let hurt = p.search(&unreadable).await;
        let file = &hurt.files[&p.file];
        assert_eq!(file.path.as_deref(), Some(&b"file"[..]));
        assert_eq!((file.blocks_lost, file.is_live), (1, is_live));
        assert_eq!(file.snapshots, [sharing].into());
        assert!(hurt.unmatched.is_empty() && file.possible_snapshots.is_empty());
        p.fs.truncate(p.file, 0).await.unwrap();
    }
}

#[tokio::test]
async fn pointers_name_the_owners_of_lost_tags() {
    let p = planted().await;
    let blocks = vec![p.dir.block(), p.data_block(1)];
    let hurt = p.search(&Unreadable::untagged(blocks)).await;

    assert_eq!(hurt.files.len(), 2);
    assert_eq!(hurt.files[&p.dir].path.as_deref(), Some(&b"dir"[..]));
    assert!(!hurt.files[&p.file].lacks_metadata);
    assert_eq!(hurt.lost_inodes, [p.dir].into());
}

#[tokio::test]
async fn the_search_needs_no_root_or_token() {
    let p = planted().await;
    let wants = [(p.fs.root().object(), sld::Mode::Exclusive)];
    let _tokens = p.fs.tokens(&wants).await.unwrap();
    let unreadable = Unreadable {
        away: [MirrorId(1)].into(),
        ..Unreadable::default()
    };

    let hurt = p.search(&unreadable).await;
    assert_eq!(hurt.files[&p.fs.root()].blocks_away, 1);
}

#[tokio::test]
async fn only_provably_unused_blocks_are_freed() {
    let p = planted().await;
    let leaked = BlockNo::new(MirrorId(1), 3000);
    let blocks = [p.data_block(0), p.data_block(2), leaked];
    p.snapshot();
    p.fs.truncate(p.file, 2 * BLOCK_SIZE as u64).await.unwrap();
    p.fs.memory()
        .overwrite(leaked, p.tag(blocks[0]), sld::ZEROS);

    assert_eq!(p.free_untagged(&blocks).await, 1);
    assert!(!p.fs.memory().image().contains_key(&leaked));

    p.fs.memory().damage(p.file.block());
    assert_eq!(p.free_untagged(&blocks[..2]).await, 0);
}

#[tokio::test]
async fn reused_blocks_have_no_older_version() {
    let p = planted().await;
    let block = p.data_block(1);
    let own = p.tag(block);
    let mut of_other_file = own;
    of_other_file.owner += 1;
    let mut of_former_inode = own;
    of_former_inode.birth ^= 1;

    for tag in [own, own.nth(1), of_other_file, of_former_inode] {
        let mut unreadable = Unreadable::untagged(vec![block]);
        unreadable.lost.get_mut(&block).unwrap().older = Some(tag);
        let hurt = p.search(&unreadable).await;
        assert_eq!(hurt.files[&p.file].blocks_with_older, u64::from(tag == own));

        unreadable.forget_older(&hurt.reused);
        assert_eq!(unreadable.with_older().contains(&block), tag == own);
    }
}

#[tokio::test]
async fn repairs_can_spare_older_metadata() {
    for kind in [Kind::Inode, Kind::Directory] {
        let p = planted().await;
        let unreadable = p.lose(p.block_of(kind, p.dir), true);
        let spared = p.search(&unreadable).await.with_older_metadata;
        assert_eq!(spared, [p.dir].into());

        let found = p.fs.report().await;
        let (tried, _) =
            p.fs.repair_except(spared, found, &|| true, &mut |_| {}, &mut |_, _, _| {})
                .await
                .unwrap();
        assert_eq!(tried, []);
    }
}
