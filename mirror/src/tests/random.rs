//! Random runs: nodes write and crash, everything loses power, and sessions break.
//!
//! Afterwards every acknowledged group must be there. The surviving groups of each writer must be a
//! prefix of what it submitted, and all copies must agree.

use super::scattered::Order;
use super::*;
use crate::REGION_BLOCKS;
use parking_lot::Mutex;

/// Number of blocks of each mirror that one node writes in a run.
const OWN: u32 = 48;
/// Number of consecutive blocks that belong to one node.
const RUN: u32 = 6;

#[derive(Clone, Debug)]
struct Sent {
    writes: Vec<(u32, u64)>,
}

/// The writes of one node to blocks of one mirror. Only this node writes these blocks, so its
/// groups are totally ordered.
#[derive(Default)]
struct Domain {
    /// Contents that were found by the last check.
    base: BTreeMap<u32, u64>,
    sent: Vec<Sent>,
    acked: usize,
    /// The writer has died. The next check determines which groups survived.
    over: bool,
}

type Domains = BTreeMap<(u32, u32), Arc<Mutex<Domain>>>;

struct Run {
    world: World,
    rng: Rng,
    domains: Domains,
    next: u64,
    crashes: u64,
    is_scattered: bool,
    /// Whether most groups are so plain that they may overlap.
    is_plain: bool,
}

fn copies_for(seed: u64) -> u32 {
    if seed % 4 == 3 { 3 } else { 2 }
}

impl Run {
    async fn new(seed: u64) -> Run {
        Run::in_world(World::new(seed, 3, copies_for(seed)).await, seed)
    }

    /// Each copy of each mirror has several regions, in descending or in random order.
    async fn scattered(seed: u64) -> Run {
        let order = if seed.is_multiple_of(2) {
            Order::Descending
        } else {
            Order::Random
        };
        let world = World::scattered(seed, copies_for(seed), order).await;
        Run {
            is_scattered: true,
            ..Run::in_world(world, seed)
        }
    }

    fn in_world(world: World, seed: u64) -> Run {
        world.group.set_adopt_ms(seed % 3 * 20);
        let mut domains = Domains::new();
        for n in 1..=3 {
            for m in 1..=3 {
                drop(domains.insert((n, m), Arc::default()));
            }
        }

        Run {
            world,
            rng: Rng::new(seed),
            domains,
            next: 1,
            crashes: 0,
            is_scattered: false,
            is_plain: false,
        }
    }

    fn index(&self, node: u32, i: u32) -> u32 {
        if self.is_scattered {
            // The blocks of each node lie on both sides of a border.
            return node * REGION_BLOCKS - OWN / 2 + i;
        }
        // The stretches of the nodes are interleaved, so that they share tag blocks.
        (i / RUN * 4 + node) * RUN + i % RUN
    }

    /// A node submits some groups, all at once.
    fn burst(&mut self, node: u32) {
        let m = self.rng.range(1..4) as u32;
        let domain = Arc::clone(&self.domains[&(node, m)]);
        if domain.lock().over || !self.world.nodes.contains_key(&node) {
            return;
        }

        let mirrors = self.world.at(node);
        let rarity = if self.is_plain { 10 } else { 1 };
        for _ in 0..self.rng.range(1..8) {
            let count = if self.rng.percent(15 / rarity) {
                OWN as usize
            } else {
                self.rng.range(1..5) as usize
            };
            let mut writes = BTreeMap::new();
            for i in 0..count {
                let i = if count == OWN as usize {
                    i as u64
                } else {
                    self.rng.below(u64::from(OWN))
                };
                self.next += 1;
                let freed = self.rng.percent(15);
                writes.insert(
                    self.index(node, i as u32),
                    if freed { 0 } else { self.next },
                );
            }

            let mut group = WriteGroup {
                fresh_data: self.rng.percent(40 / rarity),
                writes: writes
                    .iter()
                    .map(|(i, v)| {
                        let mut w = write_to(MirrorId(m), *i, *v);
                        if *v == 0 {
                            w.data = None;
                            // Every other block is reserved instead of freed.
                            if i % 2 == 0 {
                                w.tag = Tag::default();
                            }
                        }
                        w
                    })
                    .collect(),
            };

            let stretches = (0..OWN / RUN).filter(|_| self.rng.percent(10 / rarity));
            let stretches = Vec::from_iter(stretches);
            for stretch in stretches {
                let run = self.index(node, stretch * RUN)..self.index(node, stretch * RUN) + RUN;
                group
                    .writes
                    .retain(|write| !run.contains(&write.block.index));

                let first = write_to(MirrorId(m), run.start, 1);
                let tag = if stretch % 2 == 0 {
                    Tag::default()
                } else {
                    first.tag
                };
                group.writes.push(BlockWrite {
                    len: RUN,
                    tag,
                    data: None,
                    ..first
                });
                writes.extend(run.map(|index| (index, 0)));
            }

            let number = {
                let mut d = domain.lock();
                d.sent.push(Sent {
                    writes: writes.into_iter().collect(),
                });
                d.sent.len()
            };
            let done = mirrors.submit(MirrorId(m), group);
            let domain = Arc::clone(&domain);
            tokio::spawn(async move {
                if done.await.is_ok() {
                    let mut d = domain.lock();
                    assert_eq!(d.acked + 1, number, "groups complete in order");
                    d.acked = number;
                }
            });
        }
    }

    /// All nodes write, and some write home. Returns a few milliseconds later, when the caller
    /// injects an event.
    async fn hurry(&mut self) {
        for n in 1..=3 {
            for _ in 0..self.rng.below(3) {
                self.burst(n);
            }
        }

        tokio::time::sleep(Duration::from_millis(self.rng.below(6))).await;
        for (n, (_, mirror)) in &self.world.nodes {
            if self.rng.percent(50) {
                let disk = mirror.disk(DiskId(*n));
                tokio::spawn(async move { drop(disk.checkpoint_once().await) });
            }
        }

        if self.rng.percent(50) {
            for n in 1..=3 {
                self.burst(n);
            }
        }
        tokio::time::sleep(Duration::from_millis(self.rng.below(9))).await;
    }

    async fn crash(&mut self, n: u32) {
        self.crashes += 1;
        let seed = self.rng.next_u64();
        if self.rng.percent(40) {
            // The node falls silent first, and the others notice only later.
            self.world.net.vanish(NodeId(n));
        }
        self.world.crash(n, seed);
        tokio::time::sleep(Duration::from_millis(self.rng.below(4) * 10)).await;
        for ((node, _), domain) in &self.domains {
            domain.lock().over |= *node == n;
        }
        self.world.group.down(NodeId(n));
    }

    /// Starts all nodes, waits until everything is in sync and all pending groups are acknowledged,
    /// and compares.
    async fn check(&mut self) {
        for n in 1..=3 {
            if !self.world.nodes.contains_key(&n) {
                self.world.up(n).await;
            }
        }

        self.world.in_sync().await;
        for _ in 0..2000 {
            let waiting = self.domains.values().any(|d| {
                let d = d.lock();
                !d.over && d.acked < d.sent.len()
            });
            if !waiting {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        for ((node, m), domain) in &self.domains {
            let blocks: Vec<_> = (0..OWN)
                .map(|i| BlockNo::new(MirrorId(*m), self.index(*node, i)))
                .collect();
            let reader = self.rng.range(1..4) as u32;
            let read = within(100, self.world.at(reader).read(blocks.clone()))
                .await
                .unwrap();
            let found: BTreeMap<u32, u64> = blocks
                .iter()
                .zip(&read)
                .map(|(b, r)| (b.index, value(&r.data)))
                .collect();
            let mut d = domain.lock();
            let show = || self.world.nodes[node].1.client().show();

            assert!(
                d.over || d.acked == d.sent.len(),
                "n{node} m{m}: {} of {} acknowledged {}",
                d.acked,
                d.sent.len(),
                show()
            );

            let mut state: BTreeMap<u32, u64> = blocks.iter().map(|b| (b.index, 0)).collect();
            state.extend(d.base.clone());
            let mut fits = d.acked == 0 && state == found;
            for (k, sent) in d.sent.iter().enumerate() {
                state.extend(sent.writes.iter().copied());
                fits |= k + 1 >= d.acked && state == found;
            }

            assert!(
                fits,
                "n{node} m{m}: the contents are not a prefix with the {} acknowledged of {}",
                d.acked,
                d.sent.len()
            );

            *d = Domain {
                base: found,
                ..Domain::default()
            };
        }

        self.world.copies_agree().await;
    }

    async fn step(&mut self) {
        let up: Vec<u32> = self.world.nodes.keys().copied().collect();
        let some = self.rng.pick(&up).copied().unwrap_or(1);
        match self.rng.below(100) {
            0..60 => self.burst(some),
            60..80 => tokio::time::sleep(Duration::from_micros(self.rng.range(10..30_000))).await,
            80..85 => {
                let other = self.rng.range(1..4) as u32;
                if other != some {
                    self.world.net.break_session(NodeId(some), NodeId(other));
                }
            }
            85..89 if up.len() > 1 => {
                self.hurry().await;
                self.crash(some).await;
            }
            89..94 => {
                for n in 1..=3 {
                    if !self.world.nodes.contains_key(&n) {
                        self.world.up(n).await;
                        break;
                    }
                }
            }
            94..96 => {
                self.hurry().await;
                self.crashes += 1;
                for d in self.domains.values() {
                    d.lock().over = true;
                }
                let mut rng = self.rng.fork();
                self.world.blackout(&mut rng).await;
                self.check().await;
            }
            96..98 => self.check().await,
            _ => {
                if let Some((_, mirror)) = self.world.nodes.get(&some) {
                    let _ = mirror.disk(DiskId(some)).checkpoint_once().await;
                }
            }
        }
    }
}

pub(super) async fn run(seed: u64, steps: u32) -> u64 {
    let mut run = Run::new(seed).await;
    for _ in 0..steps {
        run.step().await;
    }
    run.check().await;
    run.crashes
}

fn seeds() -> (u64, u64) {
    let var = |name: &str| std::env::var(name).ok().and_then(|v| v.parse().ok());
    var("MIRROR_SEED").map_or((0, var("MIRROR_SEEDS").unwrap_or(16)), |s: u64| (s, s + 1))
}

#[tokio::test(start_paused = true)]
async fn random_crashes_lose_no_acknowledged_write() {
    let (from, to) = seeds();
    let mut crashes = 0;
    for seed in from..to {
        println!("seed {seed}");
        crashes += run(seed, 120).await;
    }
    assert!(crashes > 0);
}

#[tokio::test(start_paused = true)]
async fn random_crashes_spare_scattered_copies() {
    let (from, to) = seeds();
    // These runs read more tags, so there are half as many.
    for seed in from..from + (to - from).div_ceil(2) {
        println!("seed {seed}");
        let mut run = Run::scattered(seed).await;
        for _ in 0..120 {
            run.step().await;
        }
        run.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn random_crashes_tear_overlapping_appends() {
    let (from, to) = seeds();
    let mut overlaps = 0;
    for seed in from..to {
        println!("seed {seed}");
        let mut run = if seed % 3 == 2 {
            Run::scattered(seed).await
        } else {
            Run::new(seed).await
        };
        run.world.use_flash(&DiskOptions::default().erratic());
        run.is_plain = true;
        for _ in 0..120 {
            run.step().await;
        }
        for (_, mirror) in run.world.nodes.values() {
            overlaps += mirror.overlapping_appends();
        }
        run.check().await;
    }
    println!("{overlaps} overlaps");
    assert!(overlaps > 0);
}

/// In this run, nodes die while they exchange groups whose blocks were written again.
#[tokio::test(start_paused = true)]
async fn interrupted_recoveries_leave_a_prefix() {
    assert!(run(55, 120).await > 0);
}

#[tokio::test(start_paused = true)]
#[ignore = "by hand: for debugging"]
async fn trace_one_seed() {
    let (from, _) = seeds();
    let mut run = Run::new(from).await;
    let group = run.world.group.clone();
    tokio::spawn(async move {
        let mut last = None;
        loop {
            let config = group.config();
            let now = (config.epoch, group.recovered());
            if last != Some(now) {
                let up: Vec<_> = config
                    .nodes
                    .iter()
                    .filter(|(_, n)| n.up)
                    .map(|(id, n)| (*id, n.incarnation))
                    .collect();
                let states: Vec<_> = config
                    .mirrors
                    .values()
                    .map(|m| m.members.iter().map(|m| m.state).collect::<Vec<_>>())
                    .collect();
                println!(
                    "{:?} {now:?} up {up:?} {states:?}",
                    tokio::time::Instant::now()
                );
                last = Some(now);
            }

            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    for _ in 0..120 {
        run.step().await;
    }

    run.check().await;
}
