//! Counts what a call costs just after another node's change. Three nodes take turns, and nothing
//! else runs.

use super::kernel::Kernel;
use super::{Fs, ROUND_TRIP, World, disks, hand_overs, with_cluster, with_slowed_cluster};
use fs::ops::NewNode;
use fs::ops::data::At;
use sld::locks::{LockKind, LockRange, LockSpace, LockTarget, Wait};
use std::time::Duration;
use tokio::time::Instant;

/// The number of calls that count. As many come before them.
const CALLS: usize = 9;

async fn with_directories(nodes: [Fs; 3]) -> fs::Result<[Kernel; 3]> {
    let kernels = nodes.map(|fs| Kernel {
        fs,
        delay: Duration::ZERO,
    });
    for dir in ["top", "top/names", "top/tmp", "top/new", "top/cur"] {
        kernels[0].make(dir, NewNode::Directory).await?;
    }
    for old in 0..150 {
        kernels[2].put(&format!("top/names/old{old}"), 0).await?;
    }
    Ok(kernels)
}

/// The mean number of round trips of a call. The step before it runs on another node. Both get
/// their node, and a number.
async fn trips(
    before: impl AsyncFn(usize, usize) -> fs::Result<()>,
    call: impl AsyncFn(usize, usize) -> fs::Result<()>,
) -> fs::Result<f64> {
    let mut took = Duration::ZERO;
    for n in 0..2 * CALLS {
        before((2 * n + 2) % 3, n).await?;
        let began = Instant::now();
        call(2 * n % 3, n).await?;
        took += if n < CALLS {
            Duration::ZERO
        } else {
            began.elapsed()
        };
    }
    Ok(took.div_duration_f64(ROUND_TRIP) / CALLS as f64)
}

/// A request of PHP: it locks the file of its session, reads it, and writes it back.
async fn session(world: &World, kernels: &[Kernel], node: usize) -> fs::Result<()> {
    let kernel = &kernels[node];
    let (locks, _) = world.node(node).expect("a node").base.locks();
    let file = kernel.open("top/session").await?;
    let target = LockTarget {
        object: file.object(),
        space: LockSpace::Flock,
    };
    let never = Box::pin(std::future::pending());

    locks
        .lock(
            target,
            1,
            LockRange::ALL,
            LockKind::Write,
            1,
            Wait::Forever,
            never,
        )
        .await?;

    kernel.read(file, 0, 600).await?;
    kernel.write(file, At::Offset(0), 600).await?;
    kernel.close(file);
    tokio::spawn(async move { locks.unlock(target, 1, LockRange::ALL).await });
    Ok(())
}

#[test]
fn each_token_of_a_call_moves_once() {
    with_slowed_cluster(1, disks(0, 0), async |world, nodes| {
        let kernels = with_directories(nodes).await?;
        kernels[2].put("top/session", 600).await?;
        let nothing = async |_, _| Ok(());
        let put = async |node: usize, path: String, length| {
            kernels[node].put(&path, length).await.map(drop)
        };
        let create = trips(nothing, async |node, n| {
            put(node, format!("top/names/c{n}"), 0).await
        })
        .await?;
        let unlink = trips(
            async |node, n| put(node, format!("top/names/u{n}"), 16 << 10).await,
            async |node, n| kernels[node].unlink(&format!("top/names/u{n}")).await,
        );
        let unlink = unlink.await?;
        let claim = trips(
            async |node, n| put(node, format!("top/new/{n}"), 16 << 10).await,
            async |node, n| {
                kernels[node]
                    .rename(&format!("top/new/{n}"), &format!("top/cur/{n}"))
                    .await
            },
        );

        let claim = claim.await?;
        let session = trips(nothing, async |node, _| {
            session(world, &kernels, node).await
        })
        .await?;
        let all = format!(
            "create {create:.2}, unlink {unlink:.2}, claim {claim:.2}, session {session:.2}"
        );
        println!("{all}");
        assert!(
            create <= 3.2 && unlink <= 4.1 && claim <= 6.4 && session <= 3.2,
            "{all}"
        );
        Ok(())
    });
}

/// A job delivers a message as to a maildir. It then claims the oldest one, which another node has
/// delivered, reads it and removes it.
#[test]
fn a_queue_takes_six_hand_overs() {
    with_cluster(async |world, nodes| {
        let kernels = with_directories(nodes).await?;
        kernels[2].put("top/new/0", 2048).await?;
        let mut before = 0;
        for n in 0..2 * CALLS {
            before = if n == CALLS {
                hand_overs(world, None)
            } else {
                before
            };

            let kernel = &kernels[n % 3];
            let draft = format!("top/tmp/{n}");
            let claimed = format!("top/cur/{n}");
            kernel
                .fs
                .fsync(kernel.put(&draft, 2048).await?, false)
                .await?;
            kernel.rename(&draft, &format!("top/new/{}", n + 1)).await?;
            assert_eq!(kernel.list("top/new").await?.len(), 2);

            kernel.rename(&format!("top/new/{n}"), &claimed).await?;
            kernel.get(&claimed).await?;
            kernel.unlink(&claimed).await?;
        }

        let each = (hand_overs(world, None) - before) as f64 / CALLS as f64;
        println!("{each} hand-overs for a job");
        assert!(each <= 6.0, "{each} hand-overs for a job");
        Ok(())
    });
}
