//! The QUIC transport on real sockets of the loopback interface.

use bytes::Bytes;

use crate::testing::certificates::{self, Authority};
use cluster::Timing;
use cluster::gauge::PacketLoss;
use cluster::transport::{PathFault, PeerWatcher};
use cluster::{
    Channel, Epoch, Incarnation, MemberList, Message, NodeId, Peer, PeerAddr, Receiver, Transport,
    VecMap,
};
use network::{QuicOptions, QuicTransport, TlsIdentity, key_of};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// Forwards all calls to a channel.
struct Listener(mpsc::UnboundedSender<Event>);

#[derive(Debug, PartialEq)]
enum Event {
    Message(NodeId, Incarnation, Message),
    Ended(NodeId),
    Gone(NodeId, Incarnation),
}

impl Receiver for Listener {
    fn receive(&self, from: Peer, message: Message) {
        let _ = self
            .0
            .send(Event::Message(from.node, from.incarnation, message));
    }
    fn session_ended(&self, node: NodeId) {
        let _ = self.0.send(Event::Ended(node));
    }
}

impl PeerWatcher for Listener {
    fn process_gone(&self, node: NodeId, upto: Incarnation) {
        let _ = self.0.send(Event::Gone(node, upto));
    }
}

struct Node {
    transport: Arc<QuicTransport>,
    events: mpsc::UnboundedReceiver<Event>,
    addr: PeerAddr,
}

fn identity(node: u32) -> TlsIdentity {
    certificates::identity([7; 16], NodeId(node)).unwrap()
}

async fn start(node: u32) -> Node {
    start_as(node, identity(node)).await
}

async fn start_as(node: u32, identity: TlsIdentity) -> Node {
    let key = key_of(&identity.certificate);
    let transport = QuicTransport::start(QuicOptions {
        me: NodeId(node),
        incarnation: Incarnation(1),
        listen: "127.0.0.1:0".parse().unwrap(),
        identity,
        join: None,
        timing: Timing::default(),
    })
    .await
    .unwrap();

    let (send, events) = mpsc::unbounded_channel();
    for channel in Channel::ALL {
        transport.register(channel, Arc::new(Listener(send.clone())));
    }
    transport.watch(Arc::new(Listener(send)));

    let addr = PeerAddr {
        addr: transport.local_addr().unwrap().to_string(),
        incarnation: Incarnation(1),
        key,
    };
    Node {
        transport,
        events,
        addr,
    }
}

/// Returns the next event. The time limit only matters if the test fails.
async fn next(node: &mut Node) -> Event {
    tokio::time::timeout(Duration::from_secs(20), node.events.recv())
        .await
        .expect("no event arrived")
        .unwrap()
}

/// Reads events until all of these have arrived, in any order. Ignores others.
async fn all_of<const N: usize>(node: &mut Node, wanted: [Event; N]) {
    let mut missing = Vec::from(wanted);
    while !missing.is_empty() {
        let event = next(node).await;
        missing.retain(|e| *e != event);
    }
}

fn introduce(nodes: &[&Node]) {
    let peers: VecMap<NodeId, PeerAddr> = nodes
        .iter()
        .map(|n| (n.transport.local(), n.addr.clone()))
        .collect();
    for n in nodes {
        n.transport.configure(Incarnation(1), &peers.clone().into());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_with_their_parts() {
    let a = start(1).await;
    let mut b = start(2).await;
    introduce(&[&a, &b]);
    for i in 0..2000u32 {
        let parts = vec![Bytes::from(vec![i as u8; 4096]); (i % 4) as usize];
        a.transport.send(
            NodeId(2),
            Channel::Mirror,
            Message {
                head: Bytes::from(i.to_le_bytes().to_vec()),
                parts,
            },
        );
    }

    for i in 0..2000u32 {
        let Event::Message(from, life, m) = next(&mut b).await else {
            panic!("a session ended")
        };
        assert_eq!((from, life), (NodeId(1), Incarnation(1)));
        assert_eq!(&m.head[..], &i.to_le_bytes());
        assert!(m.parts.iter().all(|p| p.len() % 4096 == 0));
        assert!(m.parts.concat() == vec![i as u8; 4096 * (i % 4) as usize]);
    }

    a.transport
        .send(NodeId(1), Channel::Token, Message::new("to myself"));
    let mut a = a;
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(1), Incarnation(1), Message::new("to myself"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_notice_a_transport_shutdown() {
    let mut a = start(1).await;
    let mut b = start(2).await;
    introduce(&[&a, &b]);
    b.transport
        .send(NodeId(1), Channel::Token, Message::new("x"));
    assert!(matches!(next(&mut a).await, Event::Message(..)));

    a.transport
        .send(NodeId(2), Channel::Token, Message::new("y"));
    assert!(matches!(next(&mut b).await, Event::Message(..)));

    // A closed tether counts only after a probe has proved the peer's key at that address.
    until_fault(&a, 2, None).await;
    b.transport.shutdown().await;
    drop(b);

    let mut seen = (false, false);
    while seen != (true, true) {
        match next(&mut a).await {
            Event::Gone(NodeId(2), Incarnation(1)) => seen.0 = true,
            Event::Ended(NodeId(2)) => seen.1 = true,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unregistered_nodes_need_the_old_authority() {
    let authority = Authority::new([7; 16]).unwrap();
    let other = Authority::new([7; 16]).unwrap();
    let mut a = start_as(1, authority.identity(NodeId(1)).unwrap()).await;

    // One certificate is from another authority, and one from the node itself. The third one is
    // valid, but for another node.
    let stranger = start_as(2, other.identity(NodeId(2)).unwrap()).await;
    let upstart = start(6).await;
    let pretender = start_as(3, authority.identity(NodeId(4)).unwrap()).await;
    let honest = start_as(5, authority.identity(NodeId(5)).unwrap()).await;
    let mut nodes = [stranger, upstart, pretender, honest];

    // No key is registered yet.
    for node in nodes.iter_mut().chain([&mut a]) {
        node.addr.key = None;
    }

    let [stranger, upstart, pretender, honest] = &mut nodes;
    introduce(&[&a, stranger, upstart, pretender, honest]);
    for refused in [stranger, upstart, pretender] {
        refused
            .transport
            .send(NodeId(1), Channel::Token, Message::new("let me in"));
        assert_eq!(next(refused).await, Event::Ended(NodeId(1)));
    }

    honest
        .transport
        .send(NodeId(1), Channel::Token, Message::new("honest"));
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(5), Incarnation(1), Message::new("honest"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strangers_exit_ends_no_peer() {
    let mut a = start(1).await;
    let mut moved = start(2).await;
    let mut stranger = start(3).await;
    moved.addr.addr.clone_from(&stranger.addr.addr);
    introduce(&[&a, &moved, &stranger]);
    a.transport
        .send(NodeId(3), Channel::Token, Message::new("x"));
    assert!(matches!(next(&mut stranger).await, Event::Message(..)));

    stranger.transport.shutdown().await;
    let wrong = Event::Gone(NodeId(2), Incarnation(1));
    while let Ok(Some(event)) = tokio::time::timeout(Duration::from_secs(1), a.events.recv()).await
    {
        assert_ne!(event, wrong);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_ends_old_sessions() {
    let mut a = start(1).await;
    let mut b = start(2).await;
    introduce(&[&a, &b]);
    a.transport
        .send(NodeId(2), Channel::Token, Message::new("first life"));
    assert!(matches!(
        next(&mut b).await,
        Event::Message(NodeId(1), Incarnation(1), _)
    ));

    a.transport.configure(Incarnation(2), &VecMap::new().into());
    assert_eq!(next(&mut a).await, Event::Ended(NodeId(2)));
    a.transport
        .send(NodeId(2), Channel::Token, Message::new("second life"));

    let message = Event::Message(NodeId(1), Incarnation(2), Message::new("second life"));
    all_of(
        &mut b,
        [
            Event::Ended(NodeId(1)),
            Event::Gone(NodeId(1), Incarnation(1)),
            message,
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_is_free_when_shutdown_returns() {
    let mut a = start(1).await;
    let mut b = start(2).await;
    introduce(&[&a, &b]);
    a.transport
        .send(NodeId(2), Channel::Token, Message::new("x"));
    assert!(matches!(next(&mut b).await, Event::Message(..)));

    b.transport
        .send(NodeId(1), Channel::Token, Message::new("y"));
    assert!(matches!(next(&mut a).await, Event::Message(..)));
    let addr = a.transport.local_addr().unwrap();
    a.transport.shutdown().await;

    // The test still holds the transport and calls it. Neither may keep the address in use.
    a.transport.configure(
        Incarnation(2),
        &VecMap::from([(NodeId(3), b.addr.clone())]).into(),
    );
    a.transport
        .send(NodeId(2), Channel::Token, Message::new("late"));
    std::net::UdpSocket::bind(addr).expect("UDP");

    // Bind TCP like the daemon does. Connections that have ended do not block the address.
    tokio::net::TcpListener::bind(addr).await.expect("TCP");
}

/// Blocks in `receive` while the power switch is closed.
struct Blocking {
    mutex: Arc<std::sync::Mutex<()>>,
    listener: Listener,
}

impl Receiver for Blocking {
    fn receive(&self, from: Peer, message: Message) {
        drop(self.mutex.lock());
        self.listener.receive(from, message);
    }
    fn session_ended(&self, node: NodeId) {
        self.listener.session_ended(node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_local_message_queue_is_bounded() {
    let mut a = start(1).await;
    let (send, events) = mpsc::unbounded_channel();
    a.events = events;
    let mutex = Arc::new(std::sync::Mutex::new(()));
    a.transport.register(
        Channel::Token,
        Arc::new(Blocking {
            mutex: mutex.clone(),
            listener: Listener(send),
        }),
    );

    {
        let _closed = mutex.lock().unwrap();
        for _ in 0..200_000 {
            a.transport
                .send(NodeId(1), Channel::Token, Message::new("too many"));
        }
    }

    let mut delivered = 0;
    while next(&mut a).await != Event::Ended(NodeId(1)) {
        delivered += 1;
    }
    assert!(delivered < 200_000);

    // The node's other messages were not delayed, and the next session works.
    a.transport
        .send(NodeId(1), Channel::Token, Message::new("again"));
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(1), Incarnation(1), Message::new("again"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channels_learn_of_ended_sessions() {
    for _ in 0..50 {
        let a = start(1).await;
        let mut b = start(2).await;
        introduce(&[&a, &b]);
        a.transport
            .send(NodeId(2), Channel::Mirror, Message::new("an answer"));
        assert!(matches!(next(&mut b).await, Event::Message(..)));
        // `b` sends nothing that could fail. It learns of the end only from its incoming streams.
        a.transport.shutdown().await;
        all_of(&mut b, [Event::Ended(NodeId(1))]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_learn_of_early_losses() {
    let mut a = start(1).await;
    let mut b = start(2).await;
    b.transport.configure(
        Incarnation(1),
        &VecMap::from([(NodeId(1), a.addr.clone())]).into(),
    );

    // No node listens at this address.
    let nobody = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let elsewhere = PeerAddr {
        addr: nobody.local_addr().unwrap().to_string(),
        incarnation: Incarnation(1),
        key: None,
    };
    a.transport.configure(
        Incarnation(1),
        &VecMap::from([(NodeId(2), elsewhere)]).into(),
    );
    a.transport.send(
        NodeId(2),
        Channel::Mirror,
        Message::new("an answer that somebody waits for"),
    );
    assert_eq!(next(&mut a).await, Event::Ended(NodeId(2)));

    // `a` sends nothing more, but now it can reach the peer.
    a.transport.configure(
        Incarnation(1),
        &VecMap::from([(NodeId(2), b.addr.clone())]).into(),
    );
    assert_eq!(next(&mut b).await, Event::Ended(NodeId(1)));

    a.transport
        .send(NodeId(2), Channel::Mirror, Message::new("the next"));
    assert_eq!(
        next(&mut b).await,
        Event::Message(NodeId(1), Incarnation(1), Message::new("the next"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_wait_for_their_service() {
    let a = start(1).await;
    let own = identity(2);
    let key = key_of(&own.certificate);
    let late = QuicTransport::start(QuicOptions {
        me: NodeId(2),
        incarnation: Incarnation(1),
        listen: "127.0.0.1:0".parse().unwrap(),
        identity: own,
        join: None,
        timing: Timing::default(),
    })
    .await
    .unwrap();

    let (send, events) = mpsc::unbounded_channel();
    // When the messages of the other channel arrive, the first ones have arrived as well.
    late.register(Channel::Token, Arc::new(Listener(send.clone())));
    let addr = PeerAddr {
        addr: late.local_addr().unwrap().to_string(),
        incarnation: Incarnation(1),
        key,
    };
    let mut b = Node {
        transport: late,
        events,
        addr,
    };

    introduce(&[&a, &b]);
    for channel in [Channel::Mirror, Channel::Token] {
        a.transport
            .send(NodeId(2), channel, Message::new(format!("{channel:?}")));
    }

    assert_eq!(
        next(&mut b).await,
        Event::Message(NodeId(1), Incarnation(1), Message::new("Token"))
    );

    b.transport
        .register(Channel::Mirror, Arc::new(Listener(send)));
    assert_eq!(
        next(&mut b).await,
        Event::Message(NodeId(1), Incarnation(1), Message::new("Mirror"))
    );
}

/// When a machine loses power, its connections stay open. The next process must still get a new
/// tether.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_incarnation_gets_its_own_tether() {
    let a = start(1).await;
    let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = peer.local_addr().unwrap().to_string();
    let accept = async |life| {
        let peers = VecMap::from([(
            NodeId(2),
            PeerAddr {
                addr: addr.clone(),
                incarnation: Incarnation(life),
                key: None,
            },
        )]);
        a.transport.configure(Incarnation(1), &peers.clone().into());
        tokio::time::timeout(Duration::from_secs(20), peer.accept())
            .await
            .expect("no tether arrived")
            .unwrap()
    };
    let _first = accept(1).await;
    let _second = accept(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusing_peer_is_retried_slowly() {
    let a = start(1).await;
    let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = PeerAddr {
        addr: peer.local_addr().unwrap().to_string(),
        incarnation: Incarnation(1),
        key: None,
    };
    a.transport
        .configure(Incarnation(1), &VecMap::from([(NodeId(2), addr)]).into());

    let mut tethers = 0;
    let _ = tokio::time::timeout(Duration::from_secs(2), async {
        loop {
            drop(peer.accept().await);
            tethers += 1;
        }
    })
    .await;
    assert!((1..=20).contains(&tethers), "{tethers} tethers in 2 s");
}

/// A member list with these members.
fn member_list(nodes: &[&Node], next: u32) -> MemberList {
    MemberList {
        epoch: Epoch(1),
        nodes: nodes
            .iter()
            .map(|n| (n.transport.local(), n.addr.clone()))
            .collect(),
        next,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_with_other_keys_are_refused() {
    let mut a = start(1).await;
    let b = start(2).await;
    let mut forged = start(2).await;
    let members = member_list(&[&a, &b], 3);
    a.transport.configure(Incarnation(1), &members);
    forged.transport.configure(Incarnation(1), &members);

    // The first message travels over QUIC, the second over TCP.
    for channel in [Channel::Lock, Channel::Mirror] {
        forged
            .transport
            .send(NodeId(1), channel, Message::new("forged"));
        assert_eq!(next(&mut forged).await, Event::Ended(NodeId(1)));
    }

    b.transport.configure(Incarnation(1), &members);
    b.transport
        .send(NodeId(1), Channel::Token, Message::new("real"));
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(2), Incarnation(1), Message::new("real"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_refresh_outdated_member_lists() {
    let mut a = start(1).await;
    let b = start(2).await;
    let c = start(3).await;

    // Node 1 was away when node 3 joined.
    a.transport
        .configure(Incarnation(1), &member_list(&[&a, &b], 3));
    let all = member_list(&[&a, &b, &c], 4);
    b.transport.configure(Incarnation(1), &all);
    c.transport.configure(Incarnation(1), &all);
    c.transport
        .send(NodeId(1), Channel::Token, Message::new("new here"));
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(3), Incarnation(1), Message::new("new here"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_nodes_learn_of_their_removal() {
    let mut a = start(1).await;
    let b = start(2).await;
    introduce(&[&a, &b]);
    b.transport
        .send(NodeId(1), Channel::Token, Message::new("hello"));
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(2), Incarnation(1), Message::new("hello"))
    );

    let removed = MemberList {
        epoch: Epoch(2),
        ..member_list(&[&a], 3)
    };
    a.transport.configure(Incarnation(1), &removed);

    // The node is refused even on a connection that is already open.
    b.transport
        .send(NodeId(1), Channel::Lock, Message::new("let me in"));
    let mut told = b.transport.removed();
    tokio::time::timeout(Duration::from_secs(20), told.wait_for(|told| *told))
        .await
        .expect("no removal notice")
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_data_falls_back_to_quic() {
    let a = start(1).await;
    let mut b = start(2).await;
    // Node 2 is behind a firewall that forwards UDP, and never answers over TCP.
    let _silent = behind_firewall(&a, &mut b, Arc::new(AtomicUsize::new(usize::MAX))).await;
    introduce(&[&a, &b]);

    let message = Message {
        head: Bytes::from("blocks"),
        parts: vec![Bytes::from(vec![7; 4096]); 256],
    };
    a.transport
        .send(NodeId(2), Channel::Mirror, message.clone());

    let received = loop {
        if let Event::Message(NodeId(1), Incarnation(1), received) = next(&mut b).await {
            break received;
        }
    };
    assert_eq!(received.head, message.head);
    assert!(
        received.parts.concat() == message.parts.concat(),
        "the blocks differ"
    );
}

async fn until_fault(node: &Node, peer: u32, fault: Option<PathFault>) {
    let found = async {
        while node.transport.path_faults().get(&NodeId(peer)).copied() != fault {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), found)
        .await
        .unwrap_or_else(|_| panic!("the fault never became {fault:?}"));
}

/// Puts a relay before `inside` that forwards UDP packets up to the size in `limit`. Returns its
/// TCP socket.
async fn behind_firewall(
    outside: &Node,
    inside: &mut Node,
    limit: Arc<AtomicUsize>,
) -> tokio::net::TcpListener {
    behind_relay(outside, inside, move |len, _| {
        len <= limit.load(Ordering::Relaxed)
    })
    .await
}

/// `passes` gets the size of each packet, and whether it goes to `inside`.
async fn behind_relay(
    outside: &Node,
    inside: &mut Node,
    mut passes: impl FnMut(usize, bool) -> bool + Send + 'static,
) -> tokio::net::TcpListener {
    let any_port = "127.0.0.1:0".parse().unwrap();
    let (tcp, udp) = network::bind_port(any_port).await.unwrap();
    let udp = tokio::net::UdpSocket::from_std(udp).unwrap();
    inside.addr.addr = tcp.local_addr().unwrap().to_string();

    let [outside, inside] = [outside, inside].map(|node| node.transport.local_addr().unwrap());
    tokio::spawn(async move {
        let mut packet = vec![0; 1 << 16];
        while let Ok((len, from)) = udp.recv_from(&mut packet).await {
            if passes(len, from != inside) {
                udp.send_to(
                    &packet[..len],
                    if from == inside { outside } else { inside },
                )
                .await
                .unwrap();
            }
        }
    });
    tcp
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_notice_dropped_large_packets() {
    let a = start(1).await;
    let mut b = start(2).await;
    let limit = Arc::new(AtomicUsize::new(usize::MAX));
    let _tcp = behind_firewall(&a, &mut b, limit.clone()).await;
    introduce(&[&a, &b]);
    until_fault(&a, 2, None).await;
    limit.store(1000, Ordering::Relaxed);
    until_fault(&a, 2, Some(PathFault::Silent)).await;
    limit.store(usize::MAX, Ordering::Relaxed);
    until_fault(&a, 2, None).await;
}

/// Like a bad cable, the relay spares small packets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sender_measures_lost_packets() {
    let a = start(1).await;
    let mut b = start(2).await;
    let percent = Arc::new(AtomicUsize::new(0));
    let mut rng = cluster::testing::Rng::new(1);
    let dropped = percent.clone();
    let passes = move |len, is_inward: bool| {
        !(is_inward && len > 500 && rng.percent(dropped.load(Ordering::Relaxed) as u64))
    };
    let _tcp = behind_relay(&a, &mut b, passes).await;

    introduce(&[&a, &b]);
    until_fault(&a, 2, None).await;
    let loss = |node: &Node| {
        node.transport
            .path_rates()
            .into_values()
            .map(|rates| rates.loss)
            .max()
            .unwrap_or_default()
    };

    for (now, expected) in [
        (45, PacketLoss::SEVERE..PacketLoss(60)),
        (0, PacketLoss(0)..PacketLoss::HIGH),
    ] {
        percent.store(now, Ordering::Relaxed);
        let began = tokio::time::Instant::now();
        while !expected.contains(&loss(&a)) {
            assert!(
                began.elapsed() < Duration::from_secs(40),
                "the rate is {} instead of {now}",
                loss(&a)
            );
            assert!(
                loss(&b) < PacketLoss::NOTABLE,
                "the other direction is well"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejecting_firewall_proves_no_death() {
    let mut a = start(1).await;
    let mut b = start(2).await;
    let tcp = behind_firewall(&a, &mut b, Arc::new(AtomicUsize::new(usize::MAX))).await;
    introduce(&[&a, &b]);

    let (tether, _) = tcp.accept().await.unwrap();
    until_fault(&a, 2, None).await;

    // The firewall resets the tether, and refuses new ones.
    socket2::SockRef::from(&tether)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    drop((tcp, tether));
    until_fault(&a, 2, Some(PathFault::NoTcp)).await;
    b.transport
        .send(NodeId(1), Channel::Token, Message::new("alive"));
    assert_eq!(
        next(&mut a).await,
        Event::Message(NodeId(2), Incarnation(1), Message::new("alive"))
    );
}
