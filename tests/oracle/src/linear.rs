//! Linearizability: whether one order of calls explains the results of several concurrent clients.
//! In this order, each call takes effect at some moment between its beginning and its end.
//!
//! The search is Wing and Gong's, with Lowe's memoization. A configuration consists of the calls
//! that have happened and the resulting state, and is visited only once. The search differs from
//! the textbook in three ways, which file systems need:
//! - A call may have had *no* effect, or any possible one, if its client died or got an error.
//! - A call may consist of *several* acts at different moments, if the kernel works that way. For
//!   example, `link` looks up one name and then creates the other. There can be several ways to
//!   explain a call.
//! - An act may lead to one of *several* states, because a crash can keep more or less.
//!
//! The tester of `stateright` supports none of the three, and remembers no configurations.
//!
//! Excludes: the meaning of calls (`transcript`).

use std::collections::HashSet;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::rc::Rc;

/// The correct behaviour for one client at a time.
pub trait Spec {
    /// Everything that the effects of acts depend on.
    type State: Clone;
    /// An atomic step, with the reply that a client got.
    type Act;
    /// The possible states after an act. Empty if the act cannot have had this reply in this state.
    fn apply(&self, state: &Self::State, act: &Self::Act) -> Vec<Self::State>;
    /// Must be equal for states that no act can distinguish.
    fn fingerprint(&self, state: &Self::State, hasher: &mut Gathered);
}

/// Collects the data to hash. So a state is traversed only once, and not once for each half of its
/// digest.
#[derive(Default)]
pub struct Gathered(Vec<u8>);

impl Gathered {
    /// See [`digest`].
    #[must_use]
    pub fn digest(&self) -> [u64; 2] {
        digest(&self.0)
    }
}

impl Hasher for Gathered {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        self.digest()[0]
    }
}

/// A 128-bit hash. A collision could make a correct transcript look wrong, but with 128 bits that
/// does not happen in practice.
#[must_use]
pub fn digest(bytes: &[u8]) -> [u64; 2] {
    [1, 2].map(|seed| {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(seed);
        hasher.write(bytes);
        hasher.finish()
    })
}

/// A call, as its client saw it.
#[derive(Clone, Debug)]
pub struct Call<A> {
    /// The call had no effect before this moment. All moments of a transcript differ.
    pub begun: u64,
    /// The call had no further effect from this moment on.
    pub ended: u64,
    /// Whether the call has certainly happened.
    pub must: bool,
    /// The possible explanations of the call. Each is a list of acts in their order.
    pub ways: Vec<Vec<A>>,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// An order explains all calls.
    Linear {
        /// Number of configurations that the search has visited.
        configurations: usize,
    },
    /// No order explains the calls.
    Wrong {
        /// The calls of the longest attempt, in its order.
        explained: Vec<usize>,
        /// Calls that could have come next. None of them fits.
        stuck: Vec<usize>,
    },
    /// There were too many configurations.
    Undecided,
}

struct Node<S> {
    state: S,
    done: Vec<u64>,
    /// Calls that have started to take effect, each with its explanation and its next act.
    under_way: Vec<(usize, usize, usize)>,
    /// The latest beginning of all calls that have taken effect, or have started to.
    latest: u64,
    /// Number of finished calls that must have happened.
    count: usize,
    last: Option<usize>,
    parent: Option<Rc<Node<S>>>,
}

/// The next attempt: the configuration to start from, a call, its explanation, and the act.
type Next<S> = (Rc<Node<S>>, usize, usize, usize);

impl<S> Node<S> {
    fn is_done(&self, call: usize) -> bool {
        self.done[call / 64] >> (call % 64) & 1 == 1
    }

    fn order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = self.last.into_iter().collect();
        let mut at = self.parent.clone();
        while let Some(node) = at {
            order.extend(node.last);
            at = node.parent.clone();
        }
        order.reverse();
        order.dedup();
        order
    }
}

/// Searches for an order that explains all calls.
pub fn check<P: Spec>(
    spec: &P,
    start: P::State,
    calls: &[Call<P::Act>],
    configurations_max: usize,
) -> Verdict {
    // Try the calls that ended first before the others, because that is mostly the right order.
    let mut by_end: Vec<usize> = (0..calls.len()).collect();
    by_end.sort_by_key(|call| std::cmp::Reverse(calls[*call].ended));
    let required = calls.iter().filter(|call| call.must).count();
    let candidates = |node: &Node<P::State>| -> Vec<usize> {
        let unfinished = |call: &&usize| !node.is_done(**call);
        let open = by_end.iter().filter(unfinished);
        let horizon = open
            .clone()
            .filter(|c| calls[**c].must)
            .map(|c| calls[*c].ended)
            .min()
            .unwrap_or(u64::MAX);
        open.filter(|c| calls[**c].begun < horizon && node.latest < calls[**c].ended)
            .copied()
            .collect()
    };

    let mut seen = HashSet::new();
    let mut gathered = Gathered::default();
    let mut work: Vec<Next<P::State>> = Vec::new();
    let expand = |node: &Rc<Node<P::State>>, work: &mut Vec<Next<P::State>>| {
        for call in candidates(node) {
            match node.under_way.iter().find(|(c, _, _)| *c == call) {
                Some((_, way, act)) => work.push((node.clone(), call, *way, *act)),
                None => {
                    for way in (0..calls[call].ways.len()).rev() {
                        work.push((node.clone(), call, way, 0));
                    }
                }
            }
        }
    };

    let words = calls.len().div_ceil(64);
    let root = Node {
        state: start,
        done: vec![0; words],
        under_way: vec![],
        latest: 0,
        count: 0,
        last: None,
        parent: None,
    };
    let mut furthest = Rc::new(root);
    if required == 0 {
        return Verdict::Linear { configurations: 0 };
    }

    expand(&furthest, &mut work);
    while let Some((node, call, way, act)) = work.pop() {
        let acts = &calls[call].ways[way];
        for state in spec.apply(&node.state, &acts[act]) {
            let mut done = node.done.clone();
            let mut under_way = node.under_way.clone();
            let mut count = node.count;
            under_way.retain(|(c, _, _)| *c != call);
            if act + 1 == acts.len() {
                done[call / 64] |= 1 << (call % 64);
                count += usize::from(calls[call].must);
            } else {
                under_way.push((call, way, act + 1));
                under_way.sort_unstable();
            }

            if count == required {
                return Verdict::Linear {
                    configurations: seen.len() + 1,
                };
            }

            gathered.0.clear();
            (&done, &under_way).hash(&mut gathered);
            spec.fingerprint(&state, &mut gathered);
            if !seen.insert(gathered.digest()) {
                continue;
            }
            if seen.len() > configurations_max {
                return Verdict::Undecided;
            }

            let latest = node.latest.max(calls[call].begun);
            let next = Rc::new(Node {
                state,
                done,
                under_way,
                latest,
                count,
                last: Some(call),
                parent: Some(node.clone()),
            });
            if next.count > furthest.count {
                furthest = next.clone();
            }

            expand(&next, &mut work);
        }
    }

    Verdict::Wrong {
        explained: furthest.order(),
        stuck: candidates(&furthest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A single number.
    struct Number;

    #[derive(Clone, Debug)]
    enum Act {
        Set(u32),
        Get(u32),
        /// A crash, which keeps the number or resets it to zero.
        Forget,
    }

    impl Spec for Number {
        type State = u32;
        type Act = Act;
        fn apply(&self, state: &u32, act: &Act) -> Vec<u32> {
            match act {
                Act::Set(n) => vec![*n],
                Act::Get(n) if n == state => vec![*n],
                Act::Get(_) => vec![],
                Act::Forget => vec![*state, 0],
            }
        }
        fn fingerprint(&self, state: &u32, hasher: &mut Gathered) {
            state.hash(hasher);
        }
    }

    fn call(begun: u64, ended: u64, acts: &[Act]) -> Call<Act> {
        Call {
            begun,
            ended,
            must: true,
            ways: vec![acts.to_vec()],
        }
    }

    fn linear(calls: &[Call<Act>]) -> bool {
        match check(&Number, 0, calls, 1 << 20) {
            Verdict::Linear { .. } => true,
            Verdict::Wrong { .. } => false,
            Verdict::Undecided => panic!("undecided"),
        }
    }

    #[test]
    fn the_check_orders_only_sequential_calls() {
        use Act::{Get, Set};
        assert!(linear(&[
            call(1, 4, &[Set(1)]),
            call(2, 3, &[Get(0)]),
            call(5, 6, &[Get(1)])
        ]));
        assert!(linear(&[
            call(1, 6, &[Set(1)]),
            call(2, 3, &[Get(0)]),
            call(4, 5, &[Get(1)])
        ]));
        assert!(
            !linear(&[
                call(1, 6, &[Set(1)]),
                call(2, 3, &[Get(1)]),
                call(4, 5, &[Get(0)])
            ]),
            "went back"
        );

        assert!(
            !linear(&[call(1, 2, &[Set(1)]), call(3, 4, &[Get(0)])]),
            "stale"
        );
        assert!(
            !linear(&[call(1, 2, &[Get(1)]), call(3, 4, &[Set(1)])]),
            "from the future"
        );
        assert!(linear(&[
            call(1, 5, &[Set(1)]),
            call(2, 6, &[Set(2)]),
            call(7, 8, &[Get(1)])
        ]));
        assert!(!linear(&[
            call(1, 5, &[Set(1)]),
            call(2, 6, &[Set(2)]),
            call(7, 8, &[Get(1)]),
            call(9, 10, &[Get(2)])
        ]));
    }

    #[test]
    fn an_uncertain_call_explains_both_results() {
        use Act::{Get, Set};
        let maybe = Call {
            must: false,
            ..call(1, 4, &[Set(1)])
        };
        assert!(linear(&[maybe.clone(), call(5, 6, &[Get(0)])]));
        assert!(linear(&[maybe.clone(), call(5, 6, &[Get(1)])]));
        assert!(!linear(&[
            maybe.clone(),
            call(5, 6, &[Get(1)]),
            call(7, 8, &[Get(0)])
        ]));
        assert!(
            !linear(&[maybe.clone(), call(5, 6, &[Get(0)]), call(7, 8, &[Get(1)])]),
            "too late"
        );

        let endless = Call {
            ended: u64::MAX,
            ..maybe
        };
        assert!(linear(&[
            endless,
            call(5, 6, &[Get(0)]),
            call(7, 8, &[Get(1)])
        ]));
    }

    #[test]
    fn two_step_calls_can_interleave_and_crash() {
        use Act::{Forget, Get, Set};
        assert!(linear(&[
            call(1, 6, &[Get(0), Get(1)]),
            call(2, 3, &[Set(1)])
        ]));
        assert!(!linear(&[
            call(4, 6, &[Get(0), Get(1)]),
            call(2, 3, &[Set(1)])
        ]));

        let crash = |begun| Call {
            must: false,
            ..call(begun, begun + 1, &[Forget])
        };
        assert!(linear(&[
            call(1, 2, &[Set(1)]),
            crash(3),
            call(5, 6, &[Get(0)])
        ]));
        assert!(linear(&[
            call(1, 2, &[Set(1)]),
            crash(3),
            call(5, 6, &[Get(1)])
        ]));
        assert!(!linear(&[
            call(1, 2, &[Set(1)]),
            crash(3),
            call(5, 6, &[Get(1)]),
            call(7, 8, &[Get(0)])
        ]));
    }

    /// Runs eight clients at once, 20 times. Without memoization, the search would not finish.
    #[test]
    fn many_calls_at_once_are_decided() {
        let mut calls = Vec::new();
        for round in 0..20u64 {
            let base = round * 100;
            calls.extend(
                (0..8u64).map(|n| call(base + n, base + 50 + n, &[Act::Set(n as u32 % 3)])),
            );
            calls.push(call(base + 90, base + 91, &[Act::Get(round as u32 % 3)]));
        }
        assert!(linear(&calls));
        calls.push(call(9000, 9001, &[Act::Get(7)]));
        assert!(!linear(&calls));
    }
}
