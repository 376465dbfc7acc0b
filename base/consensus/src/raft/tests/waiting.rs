//! The memory of a node stays bounded while its store saves nothing.

use super::*;

fn change(number: u64) -> Request {
    Request {
        origin: NodeId(1),
        life: Incarnation(1),
        number,
        done: number - 1,
        command: Command::TokenAdd {
            hash: [1; 32],
            expires_unix: number,
        },
    }
}

/// Polls a core without saving anything. Returns its messages, and the number of its new batches.
fn poll_unsaved(core: &mut RaftCore) -> (Vec<(NodeId, RaftWire)>, usize) {
    let mut messages = Vec::new();
    let mut batch_count = 0;
    while let Some(work) = core.poll() {
        messages.extend(work.send);
        batch_count += usize::from(work.save.is_some());
    }
    (messages, batch_count)
}

#[test]
fn heartbeats_queue_no_batches() {
    let mut net = Net::new();
    net.grow();
    let leader = net.leader().unwrap();
    let core = net.cores.get_mut(&leader).unwrap();
    assert!(core.propose(&change(100)));
    assert_eq!(poll_unsaved(core).1, 1);

    let mut heartbeat_count = 0;
    for _ in 0..2 * TIMING.heartbeat_ticks {
        core.tick();
        let (messages, batch_count) = poll_unsaved(core);
        heartbeat_count += messages.len();
        assert_eq!(batch_count, 0);
    }
    assert!(heartbeat_count >= 2);
}
