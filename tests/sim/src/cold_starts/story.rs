//! What happens in a run of the mode `cold-starts`: the known dangerous sequences, and random ones.
//!
//! Nodes are numbered from 0, so the node 2 is `n3`.
//!
//! Excludes: the cluster that plays a story (`cold_starts`), and the verdicts (`diary`).

use cluster::testing::Rng;

/// Of each so many seeds, the first ones play the known sequences.
const CYCLE_SEEDS: u64 = 100;
const DAYS_MAX: u64 = 3;

/// The size of a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub nodes: usize,
    /// So many of the last nodes have no disk.
    pub witnesses: usize,
    pub copies: u8,
}

const THREE: Layout = Layout::of(3, 0, 2);
const THREE_COPIES: Layout = Layout::of(3, 0, 3);
const WITNESSED: Layout = Layout::of(3, 1, 2);
const FIVE: Layout = Layout::of(5, 0, 2);
const FIVE_WITH_THREE_COPIES: Layout = Layout::of(5, 0, 3);
const THREE_WITNESSES: Layout = Layout::of(5, 3, 2);

impl Layout {
    const fn of(nodes: usize, witnesses: usize, copies: u8) -> Layout {
        Layout {
            nodes,
            witnesses,
            copies,
        }
    }

    pub(super) fn servers(self) -> usize {
        self.nodes - self.witnesses
    }

    pub(super) fn majority(self) -> usize {
        self.nodes / 2 + 1
    }
}

/// How a node goes away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    PowerFailure,
    /// Only the daemon ends, so the machine keeps its `/run`.
    Crash,
    /// The daemon keeps running.
    CutOff,
}

/// A time with one set of members, in which a program overwrites all files once.
#[derive(Clone, Debug)]
pub(super) struct Day {
    /// The nodes that work. Further ones stay if they have the last current copy of some data.
    pub crew: Vec<usize>,
    /// How the others leave.
    pub exit: Exit,
    /// The node whose backup precedes the day's writes. It returns to that image in the end.
    pub imaged: Option<usize>,
}

/// The days, the failure that follows them, and the return of the nodes.
#[derive(Clone, Debug)]
pub(super) struct Story {
    pub layout: Layout,
    pub days: Vec<Day>,
    /// How the last crew fails.
    pub exit: Exit,
    /// The members of that crew which keep running, unless they are restored.
    pub spared: Vec<usize>,
    /// The order in which the nodes return.
    pub order: Vec<usize>,
    /// The chance that the cluster gets time to serve after a return, in percent.
    pub patience_percent: u64,
    /// The power fails once more after so many returns.
    pub aftershock: Option<usize>,
}

fn day(crew: &[usize], imaged: Option<usize>) -> Day {
    Day {
        crew: crew.to_vec(),
        exit: Exit::PowerFailure,
        imaged,
    }
}

fn sequence<const N: usize>(layout: Layout, days: [Day; N], order: &[usize]) -> Story {
    Story {
        layout,
        days: days.to_vec(),
        exit: Exit::PowerFailure,
        spared: Vec::new(),
        order: order.to_vec(),
        patience_percent: 100,
        aftershock: None,
    }
}

/// In each of these, the nodes with the latest writes return last.
fn known_sequences() -> Vec<Story> {
    let three = [0, 1, 2];
    let five = [0, 1, 2, 3, 4];

    // A restored node meets one that has left before its backup, or after it.
    let late_image = [day(&[0, 2], Some(2))];
    let early_image = [day(&three, Some(2)), day(&[0, 2], None)];

    // The absent node was only cut off, so its daemon has kept running.
    let cut_off = |imaged| Day {
        exit: Exit::CutOff,
        ..day(&[0, 2], imaged)
    };
    let late_cut = [day(&three, Some(2)), cut_off(None)];

    // Two long dead nodes vouch for each other, and the restored one has the third vote.
    let two_members = [day(&five, Some(2)), day(&three, None)];

    // The nodes that return first are all members of the last epoch that they know.
    let all_members = [day(&[1, 2], Some(2)), day(&[0, 2], None)];

    // A witness has no disk that could show the restore of a server, or its own.
    let dead_witness = [day(&three, Some(0)), day(&[0, 1], None)];

    // Three witnesses keep a leader while both servers fail, or while one is long gone.
    let beside_leader = |story| Story {
        spared: vec![2, 3, 4],
        ..story
    };
    let both_servers = [day(&five, Some(0))];
    let stale_server = [day(&five, Some(0)), day(&[0, 2, 3, 4], None)];

    vec![
        sequence(THREE_COPIES, late_image.clone(), &[1, 2, 0]),
        sequence(FIVE_WITH_THREE_COPIES, two_members, &[3, 4, 2, 0, 1]),
        sequence(WITNESSED, dead_witness, &[2, 0, 1]),
        beside_leader(sequence(THREE_WITNESSES, both_servers, &five)),
        sequence(THREE_COPIES, late_cut, &[2, 1, 0]),
        sequence(THREE_COPIES, all_members, &[1, 2, 0]),
        sequence(WITNESSED, early_image.clone(), &[2, 1, 0]),
        beside_leader(sequence(THREE_WITNESSES, stale_server, &five)),
        sequence(THREE_COPIES, [cut_off(Some(2))], &[2, 1, 0]),
        sequence(THREE_COPIES, early_image, &[1, 2, 0]),
        sequence(THREE, late_image, &[1, 2, 0]),
        // An ordinary power failure, after which one node stays dead for a while.
        sequence(THREE, [day(&three, None)], &three),
    ]
}

pub(super) fn shuffled(nodes: usize, rng: &mut Rng) -> Vec<usize> {
    let mut left = Vec::from_iter(0..nodes);
    let mut order = Vec::new();
    while !left.is_empty() {
        let next = rng.below(left.len() as u64) as usize;
        order.push(left.swap_remove(next));
    }
    order
}

fn any_of<T: Copy>(choices: &[T], rng: &mut Rng) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Story {
    pub(super) fn of(seed: u64) -> Story {
        let place = seed.wrapping_sub(1) % CYCLE_SEEDS;
        let known = known_sequences().into_iter().nth(place as usize);
        known.unwrap_or_else(|| Story::random(&mut Rng::new(seed).fork()))
    }

    fn random(rng: &mut Rng) -> Story {
        let layouts = [
            THREE,
            THREE,
            THREE_COPIES,
            WITNESSED,
            WITNESSED,
            FIVE,
            FIVE_WITH_THREE_COPIES,
            THREE_WITNESSES,
        ];
        let layout = any_of(&layouts, rng);

        let mut days = Vec::new();
        for _ in 0..=rng.below(DAYS_MAX) {
            let absent = rng.below((layout.nodes - layout.majority()) as u64 + 1) as usize;
            let exits = [Exit::PowerFailure, Exit::Crash, Exit::CutOff];
            days.push(Day {
                crew: shuffled(layout.nodes, rng).split_off(absent),
                exit: any_of(&exits, rng),
                imaged: None,
            });
        }

        // Two images of one moment look like a power failure, so each has a day of its own.
        let restores = any_of(&[0, 1, 1, 2], rng);
        let nodes = shuffled(layout.nodes, rng).into_iter().take(restores);
        for (node, day) in nodes.zip(shuffled(days.len(), rng)) {
            days[day].imaged = Some(node);
        }

        let mut spared = Vec::new();
        if rng.percent(30) {
            spared.extend((0..layout.nodes).filter(|_| rng.percent(60)));
        }
        let exits = [Exit::PowerFailure, Exit::PowerFailure, Exit::Crash];
        let aftershock = 1 + rng.below(layout.nodes as u64) as usize;
        Story {
            layout,
            days,
            exit: any_of(&exits, rng),
            spared,
            order: shuffled(layout.nodes, rng),
            patience_percent: 75,
            aftershock: rng.percent(25).then_some(aftershock),
        }
    }
}
