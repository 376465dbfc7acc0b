//! Whole nodes over real sockets and files. They create a cluster, join it, lose a node, and get it
//! back.

use crate::shell::identity::JoinToken;
use crate::shell::join::{JoinError, join};
use crate::shell::launch::{Running, launch};
use crate::shell::state::{init, open};
use cluster::Timing;
use cluster::config::Command;
use cluster::node::{Cluster, Layer, View};
use cluster::{NodeId, Transport};
use network::{ALPN_MEMBER, guest_config};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

/// Returns addresses that no other process takes, even while a node of the test is down. Each test
/// process has its own loopback address. The ports are below those of outgoing connections, which
/// start at 32768.
fn addrs(count: usize) -> Vec<SocketAddr> {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let ip = [127, 1 + high, middle, low];
    (0..count)
        .map(|_| SocketAddr::from((ip, NEXT.fetch_add(1, Ordering::Relaxed))))
        .collect()
}

/// Short timeouts that still tolerate a busy machine.
fn timing() -> Timing {
    Timing {
        lease: Duration::from_millis(1500),
        dead: Duration::from_millis(2200),
        ..Timing::quick()
    }
}

async fn run(dir: &Path, addr: SocketAddr) -> Running {
    with_layers(launch(open(dir).unwrap(), addr, None).await.unwrap())
}

fn with_layers(running: Running) -> Running {
    let weak = Arc::downgrade(&running.cluster);
    let mut view = running.cluster.view();
    // Stand in for the layers: all of them recover at once.
    tokio::spawn(async move {
        loop {
            let now = view.borrow_and_update().clone();
            let Some(node) = weak.upgrade() else { return };
            if now.member {
                for layer in [Layer::Mirror, Layer::Sld, Layer::Fs] {
                    node.finish(now.epoch(), layer);
                }
            }
            drop(node);
            if view.changed().await.is_err() {
                return;
            }
        }
    });
    running
}

fn view(node: &Running) -> Arc<View> {
    node.cluster.view().borrow().clone()
}

async fn settled(nodes: &[&Running], up: usize) {
    let all = || {
        nodes.iter().all(|n| {
            let v = view(n);
            v.member
                && v.recovered == Layer::Fs
                && v.config.up().len() == up
                && v.epoch() == view(nodes[0]).epoch()
        }) && nodes.iter().all(|n| n.cluster.lease_valid())
    };
    for _ in 0..2000 {
        if all() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let views: Vec<_> = nodes
        .iter()
        .map(|n| {
            (
                view(n).epoch(),
                view(n).member,
                view(n).recovered,
                view(n).config.up(),
            )
        })
        .collect();
    panic!("{up} nodes do not settle: {views:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_machines_survive_losing_one() {
    let dir = tempfile::tempdir().unwrap();
    let at = addrs(3);
    let dirs: Vec<_> = (1..=3).map(|n| dir.path().join(format!("n{n}"))).collect();
    let token = init(&dirs[0], "n1", &at[0].to_string(), "test", timing())
        .unwrap()
        .print();
    let token = JoinToken::parse(&token).unwrap();
    let one = run(&dirs[0], at[0]).await;

    settled(&[&one], 1).await;

    assert_eq!(
        join(&dirs[1], &token, "n2", &at[1].to_string())
            .await
            .unwrap(),
        NodeId(2)
    );

    let two = run(&dirs[1], at[1]).await;
    settled(&[&one, &two], 2).await;

    // This token is created later, by a node that joined.
    let token = two.token(Duration::from_secs(60), None).await.unwrap();
    for name in ["n2", "N2"] {
        let taken = join(&dirs[2], &token, name, &at[2].to_string()).await;
        assert!(
            matches!(&taken, Err(JoinError::Refused(why)) if why.contains("n2")),
            "{taken:?}"
        );
    }

    assert_eq!(
        join(&dirs[2], &token, "n3", &at[2].to_string())
            .await
            .unwrap(),
        NodeId(3)
    );

    let three = run(&dirs[2], at[2]).await;
    settled(&[&one, &two, &three], 3).await;
    assert!(
        join(&dirs[2], &token, "n4", "127.0.0.1:1").await.is_err(),
        "the directory is taken"
    );

    // After a while there are three voters. Then the first node, which was the leader, can stop.
    for _ in 0..1000 {
        if view(&one).config.nodes.values().all(|n| n.voter) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    tokio::time::sleep(Duration::from_millis(500)).await;
    let epoch = view(&two).epoch();
    let gone = tokio::time::Instant::now();
    one.shutdown().await;
    drop(one);
    settled(&[&two, &three], 2).await;
    assert!(view(&two).epoch() > epoch);

    // The time depends on the machine, so it is only printed. The checks above make sure that it
    // happens.
    println!(
        "the cluster recovered from a dead leader after {:?}",
        gone.elapsed()
    );

    let again = tokio::time::Instant::now();
    let one = run(&dirs[0], at[0]).await;
    settled(&[&one, &two, &three], 3).await;
    println!("a restarted node was back after {:?}", again.elapsed());
    one.cluster
        .propose(Command::SetVoter {
            node: NodeId(1),
            voter: true,
        })
        .await
        .unwrap();

    // One node moves to another address.
    one.shutdown().await;
    drop(one);
    let moved = addrs(1)[0];
    let one = launch(open(&dirs[0]).unwrap(), moved, Some(moved.to_string()))
        .await
        .unwrap();
    let one = with_layers(one);
    settled(&[&one, &two, &three], 3).await;
    assert_eq!(
        view(&three).config.nodes[&NodeId(1)].addr,
        moved.to_string()
    );

    // All nodes stop, and start again with their state.
    for node in [&one, &two, &three] {
        node.shutdown().await;
    }
    drop((one, two, three));

    let again = tokio::time::Instant::now();
    let mut nodes = Vec::new();
    for n in 0..3 {
        nodes.push(run(&dirs[n], at[n]).await);
    }

    settled(&nodes.iter().collect::<Vec<_>>(), 3).await;
    println!("a restarted cluster recovered after {:?}", again.elapsed());
    for node in &nodes {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthenticated_nodes_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let at = addrs(3);
    let token = init(
        &dir.path().join("n1"),
        "n1",
        &at[0].to_string(),
        "test",
        timing(),
    )
    .unwrap();

    let one = run(&dir.path().join("n1"), at[0]).await;
    settled(&[&one], 1).await;

    let mut guessed = token.clone();
    guessed.secret[31] ^= 1;
    let refused = join(&dir.path().join("a"), &guessed, "a", &at[1].to_string()).await;
    assert!(
        matches!(&refused, Err(JoinError::Refused(why)) if why.contains("token")),
        "{refused:?}"
    );

    // If another cluster answers at the first one's address, the joining node must not ask it.
    let other = init(
        &dir.path().join("o1"),
        "o1",
        &at[2].to_string(),
        "other",
        timing(),
    )
    .unwrap();

    let running = run(&dir.path().join("o1"), at[2]).await;
    let mut misled = token.clone();
    misled.members[0].addr.clone_from(&other.members[0].addr);
    let refused = join(&dir.path().join("b"), &misled, "b", &at[1].to_string()).await;
    assert!(
        matches!(refused, Err(JoinError::Unreachable(_))),
        "{refused:?}"
    );

    let mut other_key = token.clone();
    other_key.members[0].key[0] ^= 1;
    let refused = join(&dir.path().join("k"), &other_key, "k", &at[1].to_string()).await;
    assert!(
        matches!(refused, Err(JoinError::Unreachable(_))),
        "{refused:?}"
    );

    let mut nobody = token;
    nobody.members[0].addr = at[1].to_string();
    let start = tokio::time::Instant::now();
    let refused = join(&dir.path().join("c"), &nobody, "c", &at[1].to_string()).await;
    assert!(
        matches!(refused, Err(JoinError::Unreachable(_))),
        "{refused:?}"
    );
    assert!(start.elapsed() < Duration::from_secs(10));
    assert_eq!(view(&one).config.nodes.len(), 1);

    // A client without a certificate can complete its handshake, but its streams are never read.
    let config = guest_config(ALPN_MEMBER).unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let name = network::node_name(NodeId(1), &one.identity.cluster);
    let ended = match endpoint.connect_with(config, at[0], &name).unwrap().await {
        Ok(connection) => {
            if let Ok(mut stream) = connection.open_uni().await {
                let _ = stream
                    .write_all(
                        b"PLSR\x01\x00\x01\x00\x02\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00",
                    )
                    .await;
            }
            connection.closed().await
        }
        Err(e) => e,
    };

    assert!(
        matches!(ended, quinn::ConnectionError::ApplicationClosed(_)),
        "{ended:?}"
    );
    assert_eq!(one.transport.local(), NodeId(1));
    one.shutdown().await;
    running.shutdown().await;
}
