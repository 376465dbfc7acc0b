//! Background work beside programs, in virtual time.

use super::*;
use crate::MirrorEvent;

#[tokio::test(start_paused = true)]
async fn scrubs_yield_to_other_nodes_programs() {
    const SIZE: u32 = 8 * BLOCKS;
    let world = World::with_size(1, 3, 2, SIZE).await;
    for first in (0..SIZE).step_by(128) {
        world.at(1).submit(M, group((first..first + 128).map(|index| write(index, 1)).collect())).await.unwrap();
    }
    let scrub = async || {
        let (began, mut events) = (tokio::time::Instant::now(), world.nodes[&1].1.events());
        world.nodes[&1].1.scrub();
        while !matches!(events.recv().await, Ok(MirrorEvent::ScrubFinished { .. })) {}
        began.elapsed()
    };
    // Node 2 reads its own copy, so no request reaches the node that scrubs.
    let program = async {
        loop {
            read(&world.at(2), 5).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let idle = scrub().await;
    let busy = tokio::select! {
        biased;
        busy = scrub() => busy,
        never = program => never,
    };
    assert!(2 * idle < busy && busy < 15 * idle, "{idle:?} alone, {busy:?} beside a program");
}
