//! Tests of the shared disk on several nodes: reads of what other nodes wrote, tokens and blocks,
//! death and recovery.

use crate::world::{REGION, World, change, create, inode, number, read, write};
use cluster::{BlockNo, MirrorId};
use sld::{
    After, Disk, DiskError, FlushTarget, Mode, ObjectId, Operation, ReserveLeft, Use, Write,
    WriteClass,
};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn other_nodes_read_each_write() {
    let w = World::new(3, 4 * REGION, 1).await;
    let b = create(&w.disk(1), 7).await;
    assert_eq!(read(&w.disk(1), b).await, 7);
    assert_eq!(read(&w.disk(2), b).await, 7);
    assert_eq!(change(&w.disk(3), b, 8).await, 7);
    assert_eq!(read(&w.disk(1), b).await, 8);
    assert_eq!(change(&w.disk(2), b, 9).await, 8);
    assert_eq!(read(&w.disk(3), b).await, 9);
    assert_eq!(read(&w.disk(1), b).await, 9);

    let told = [1, 3].map(|node| w.n(node).told.revoked.lock().clone());
    assert_eq!(told[0][0], (inode(b), None), "a changed token moves whole");
    assert_eq!(
        told[1].last(),
        Some(&(inode(b), Some(Mode::Shared))),
        "readers share an unchanged one"
    );
    w.check();
}

#[tokio::test(start_paused = true)]
async fn bad_pointers_never_expose_other_files() {
    let w = World::new(2, 4 * REGION, 1).await;
    let mine = create(&w.disk(1), 7).await;
    let other = create(&w.disk(1), 8).await;
    assert_eq!(read(&w.disk(2), mine).await, 7);

    let token = w
        .disk(2)
        .acquire(&[(inode(mine), Mode::Shared)])
        .await
        .unwrap();

    // Node 1 writes the other file back when it gives up its token.
    assert_eq!(read(&w.disk(2), other).await, 8);
    let found = w.disk(2).read_many(inode(mine), &[mine, other]).await;
    assert_eq!(found, Err(DiskError::Corrupt(other)));
    assert_eq!(number(&w.disk(2).read(inode(mine), mine).await.unwrap()), 7);
    drop(token);
    w.check();
}

#[tokio::test(start_paused = true)]
async fn cached_reads_send_no_messages() {
    let w = World::new(3, 4 * REGION, 2).await;
    let disk = w.disk(1);
    let b = create(&disk, 1).await;
    w.net.reset_counts();

    let reads = w.store.reads();
    for i in 0..100 {
        let t = disk
            .try_acquire(&[(inode(b), Mode::Exclusive)])
            .expect("held");
        assert_eq!(
            number(&disk.try_read(inode(b), b).expect("cached")),
            if i == 0 { 1 } else { i + 99 }
        );

        let c = disk.try_alloc(Use::Meta, Some(b), 1).expect("leased").start;
        let t2 = disk.adopt(inode(c));
        let mut op = Operation::new();
        let first = op.push(write(inode(c), c, 5, vec![]));
        op.push(write(inode(b), b, i + 100, vec![After::Write(first)]));
        disk.commit(op).unwrap();
        drop((t, t2));
    }

    assert_eq!(w.net.count(cluster::Channel::Token).messages, 0);
    assert_eq!(w.store.reads(), reads);
    disk.flush(&[FlushTarget::Object(inode(b))]).await.unwrap();
    assert_eq!(number(&w.store.peek(b).unwrap().0), 199);
    assert_eq!(
        w.store.allocated().len(),
        101,
        "its dependencies are also durable"
    );
    assert!(
        w.store.groups() < 10,
        "many blocks in few groups: {}",
        w.store.groups()
    );
    w.check();
}

#[tokio::test(start_paused = true)]
async fn survivors_keep_their_tokens() {
    let mut w = World::new(3, 4 * REGION, 3).await;
    let a = create(&w.disk(1), 1).await;
    let b = create(&w.disk(2), 2).await;
    let c = create(&w.disk(3), 3).await;
    for i in 1..=3 {
        w.disk(i).flush(&[FlushTarget::All]).await.unwrap();
    }

    change(&w.disk(2), c, 33).await;
    w.disk(2).flush(&[FlushTarget::All]).await.unwrap();
    w.down(2);
    assert!(
        w.disk(1)
            .try_acquire(&[(inode(a), Mode::Exclusive)])
            .is_some(),
        "the survivor still has its token"
    );

    w.recovered().await;
    assert_eq!(read(&w.disk(1), b).await, 2);
    assert_eq!(change(&w.disk(3), c, 34).await, 33);
    assert_eq!(change(&w.disk(3), a, 11).await, 1);

    w.up(2);
    w.recovered().await;
    assert_eq!(read(&w.disk(2), a).await, 11);
    assert_eq!(read(&w.disk(2), c).await, 34);
    w.check();
}

#[tokio::test(start_paused = true)]
async fn blocks_are_never_allocated_twice() {
    let w = World::new(2, REGION, 4).await;
    let mut all = std::collections::BTreeSet::new();
    // This takes far more than one region per node. There are two mirrors of one region each.
    for round in 0..60 {
        for i in 1..=2 {
            let e = w.disk(i).alloc(Use::Data, None, 256).await.unwrap();
            let mut op = Operation::new();
            for k in 0..e.len {
                let b = BlockNo::new(e.start.mirror, e.start.index + k);
                assert!(all.insert(b), "{b} twice, round {round}");
                op.push(Write {
                    class: WriteClass::FreshData,
                    ..write(ObjectId::Inode(99 + i as u64), b, 1, vec![])
                });
            }

            let disk = w.disk(i);
            disk.throttle().await.unwrap();
            let _t = disk
                .acquire(&[(ObjectId::Inode(99 + i as u64), Mode::Exclusive)])
                .await
                .unwrap();
            disk.commit(op).unwrap();
        }
    }

    w.check();
    let usage = w.disk(1).usage().await.unwrap();
    assert_eq!(usage.blocks, u64::from(2 * REGION));
    w.disk(2).flush(&[FlushTarget::All]).await.unwrap();

    let mut got = 0u32;
    let error = loop {
        match w
            .disk(1)
            .alloc_from_reserve(ReserveLeft::Nothing, Use::Data, None, 1024)
            .await
        {
            Ok(e) => {
                got += e.len;
                for k in 0..e.len {
                    assert!(all.insert(BlockNo::new(e.start.mirror, e.start.index + k)));
                }
            }
            Err(e) => break e,
        }
    };

    assert_eq!(error, DiskError::NoSpace);
    assert_eq!(
        got as usize + 120 * 256,
        2 * REGION as usize,
        "every block was found, those in the other's region, too"
    );
    w.check();
}

#[tokio::test(start_paused = true)]
async fn allocation_succeeds_despite_unreachable_mirrors() {
    let mut w = World::new(5, REGION, 4).await;
    let away = MirrorId(2);
    w.store.silence(Some(away));
    w.down(2);
    w.down(3);
    w.recovered().await;

    let disk = w.disk(5);
    let alloc = || {
        tokio::time::timeout(
            Duration::from_secs(10),
            disk.alloc(Use::Data, Some(BlockNo::new(away, 0)), 1024),
        )
    };
    let mut got = 0;
    let error = loop {
        match alloc().await.expect("alloc does not wait for the mirror") {
            Ok(extent) => {
                assert_ne!(extent.start.mirror, away);
                got += extent.len;
            }
            Err(error) => break error,
        }
    };

    assert_eq!(error, DiskError::OutOfReach);
    let usage = tokio::time::timeout(Duration::from_secs(10), disk.usage())
        .await
        .expect("usage does not wait")
        .unwrap();
    assert_eq!(
        (usage.blocks, usage.available(), usage.is_partial),
        (u64::from(5 * REGION), 0, true)
    );
    assert_eq!(u64::from(got) + usage.free, u64::from(4 * REGION));

    w.store.silence(None);
    w.up(2);
    w.up(3);
    w.recovered().await;
    assert_eq!(
        alloc()
            .await
            .expect("the mirror is back")
            .unwrap()
            .start
            .mirror,
        away
    );
    w.check();
}

/// Measures the hot path. Run it with `--ignored --nocapture`, optimized.
#[tokio::test(start_paused = true)]
#[ignore = "by hand: it only measures"]
#[allow(clippy::disallowed_methods, reason = "measures real time")]
async fn the_hot_path_is_measured() {
    let w = World::new(1, 64 * REGION, 2).await;
    let disk = w.disk(1);
    let b = create(&disk, 1).await;
    let time = |name: &str, n: u32, f: &mut dyn FnMut(u64)| {
        let start = std::time::Instant::now();
        for i in 0..n {
            f(u64::from(i));
        }
        println!(
            "{name}: {:.2} us",
            start.elapsed().as_secs_f64() * 1e6 / f64::from(n)
        );
    };

    let dir = disk.acquire(&[(inode(b), Mode::Exclusive)]).await.unwrap();
    time(
        "create: alloc, adopt, commit of two blocks",
        12000,
        &mut |i| {
            let c = disk.try_alloc(Use::Meta, Some(b), 1).unwrap().start;
            let t = disk.adopt(inode(c));
            let mut op = Operation::new();
            let first = op.push(write(inode(c), c, 5, vec![]));
            op.push(write(inode(b), b, i + 100, vec![After::Write(first)]));
            disk.commit(op).unwrap();
            drop(t);
        },
    );

    drop(dir);
    time("acquire and release one token", 100_000, &mut |_| {
        drop(disk.try_acquire(&[(inode(b), Mode::Shared)]).unwrap());
    });
    time("read a dirty block", 100_000, &mut |_| {
        drop(disk.try_read(inode(b), b).unwrap());
    });

    let _t = disk.acquire(&[(inode(b), Mode::Exclusive)]).await.unwrap();
    time("commit over one block", 20_000, &mut |i| {
        disk.commit(Operation {
            writes: vec![write(inode(b), b, i, vec![])],
            ..Operation::new()
        })
        .unwrap();
    });

    for k in 0..50u64 {
        disk.throttle().await.unwrap();
        let e = disk.alloc(Use::Data, Some(b), 32).await.unwrap();
        time(
            "write 128 KiB: commit of 32 fresh blocks and the inode",
            1,
            &mut |_| {
                let mut op = Operation::new();
                for n in 0..e.len {
                    let at = BlockNo::new(e.start.mirror, e.start.index + n);
                    op.push(Write {
                        class: WriteClass::FreshData,
                        ..write(inode(b), at, k, vec![])
                    });
                }
                op.push(write(inode(b), b, k, vec![After::DataOf(inode(b))]));
                disk.commit(op).unwrap();
            },
        );
    }

    let start = std::time::Instant::now();
    disk.flush(&[FlushTarget::All]).await.unwrap();
    println!("flush: {:?}", start.elapsed());
}
