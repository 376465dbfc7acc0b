//! Keeps a node out of the way of others that have just been declared dead. Pure.
//!
//! Such a node may return with unwritten changes. It loses them to a snapshot, to an allocation in
//! one of its regions, and to upkeep that visits its files. None of these is urgent.
//!
//! Safety does not depend on this module.

use crate::api::ObjectId;
use crate::tokens::message::Membership;
use cluster::config::Life;
use cluster::{Config, Instant, Layer, MirrorId, NodeId, VecMap, View};
use std::time::Duration;

/// How long a node is considerate of one that is absent.
pub const COURTESY_TIME: Duration = Duration::from_secs(60);
/// The same once that node is back. It needs this time to take its tokens again.
const BACK: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
struct Absent {
    life: Life,
    until: Instant,
    is_back: bool,
    /// The members before its death, and the first mirror that it cannot know.
    before: (Membership, MirrorId),
    /// Its regions among those whose master this node was.
    regions: Vec<ObjectId>,
}

/// The nodes that may return with unwritten changes.
#[derive(Clone, Debug, Default)]
pub struct Courtesy {
    absent: VecMap<NodeId, Absent>,
}

impl Courtesy {
    /// Follows a change of the view. `regions_of` lists a node's regions, as this node's master has
    /// known them under `before`.
    pub fn follow(
        &mut self,
        now: Instant,
        before: &Config,
        view: &View,
        regions_of: &dyn Fn(NodeId) -> Vec<ObjectId>,
    ) {
        self.absent
            .retain(|node, absent| now < absent.until && view.config.nodes.contains_key(node));
        for node in before
            .up()
            .into_iter()
            .filter(|node| *node != view.me && view.config.nodes.contains_key(node))
        {
            let life = before.life_of(node);
            if view.config.has_ended(life) {
                let before = (Membership::of(before), MirrorId(before.next.mirror));
                // A node that is cut off again during its return has not taken its regions back
                // yet.
                let mut regions = self
                    .absent
                    .remove(&node)
                    .map(|earlier| earlier.regions)
                    .unwrap_or_default();
                regions.extend(regions_of(node));
                regions.sort_unstable();
                regions.dedup();
                self.absent.insert(
                    node,
                    Absent {
                        life,
                        until: now + COURTESY_TIME,
                        is_back: false,
                        before,
                        regions,
                    },
                );
            }
        }

        for (node, absent) in &mut self.absent {
            absent.is_back = view.config.nodes.get(node).is_some_and(|info| info.up);
        }

        // A node that is back takes its tokens only after its wait for those that are not.
        let all_back = self.awaited().map_or(now, |(_, until)| until);
        for absent in self.absent.values_mut() {
            if absent.is_back && view.recovered == Layer::Fs {
                absent.until = absent.until.min(all_back + BACK);
            }
        }
    }

    /// Forgets the nodes that can keep nothing, and those that have had their time.
    pub fn tidy(&mut self, now: Instant, has_exited: &dyn Fn(Life) -> bool) -> &Self {
        self.absent
            .retain(|_, absent| now < absent.until && !has_exited(absent.life));
        self
    }

    /// Whether this node must leave the files of others alone.
    pub fn is_due(&self) -> bool {
        !self.absent.is_empty()
    }

    /// A node that is still absent, with the end of the wait for it.
    pub fn awaited(&self) -> Option<(NodeId, Instant)> {
        self.absent
            .iter()
            .filter(|(_, absent)| !absent.is_back)
            .map(|(node, absent)| (*node, absent.until))
            .max_by_key(|a| a.1)
    }

    /// Whether an absent node may have a region. Only its master has known that.
    pub fn may_be_taken(&self, me: NodeId, region: ObjectId) -> bool {
        self.absent.values().any(
            |Absent {
                 before: (members, unknown),
                 regions,
                 ..
             }| {
                let is_new = matches!(region, ObjectId::Region(mirror, _) if mirror >= unknown.0);
                !is_new
                    && (members
                        .master(region)
                        .is_none_or(|(master, _)| master != me)
                        || regions.contains(&region))
            },
        )
    }

    /// Whether an absent node probably has a region, because nodes prefer those whose master they
    /// are.
    pub fn is_likely_taken(&self, region: ObjectId) -> bool {
        self.absent.iter().any(
            |(
                node,
                Absent {
                    before: (members, _),
                    regions,
                    ..
                },
            )| {
                members
                    .master(region)
                    .is_some_and(|(master, _)| master == *node)
                    || regions.contains(&region)
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::config::Command;
    use cluster::testing::test_config;

    #[test]
    fn courtesy_ends_by_time_exit_or_return() {
        let me = NodeId(1);
        let other = NodeId(2);
        let start = Instant(0);
        let view = |config: &Config| View {
            me,
            config: config.clone().into(),
            recovered: Layer::Fs,
            member: true,
        };
        let before = test_config(3, 2, 1000);
        let mut down = before.clone();
        let life = before.life_of(other);

        down.apply(&Command::NodesDown {
            nodes: vec![(other, life.1)],
        });
        let own = (0..)
            .map(|n| ObjectId::Region(1, n))
            .filter(|r| Membership::of(&before).master(*r).unwrap().0 == me);
        let [held, free] = own.take(2).collect::<Vec<_>>()[..] else {
            unreachable!()
        };

        let mut courtesy = Courtesy::default();
        courtesy.follow(start, &before, &view(&down), &|_| vec![held]);
        assert_eq!(courtesy.awaited(), Some((other, start + COURTESY_TIME)));
        let regions = [held, free, ObjectId::Region(before.next.mirror, 0)];
        assert_eq!(
            regions.map(|region| courtesy.may_be_taken(me, region)),
            [true, false, false]
        );
        assert!(
            !courtesy
                .clone()
                .tidy(start + COURTESY_TIME, &|_| false)
                .is_due()
        );
        assert!(
            !courtesy
                .clone()
                .tidy(start, &|exited| exited == life)
                .is_due()
        );

        let mut up = down.clone();
        up.apply(&Command::NodeUp {
            node: other,
            incarnation: cluster::Incarnation(life.1.0 + 1),
            addr: "b:1".into(),
        });
        courtesy.follow(start, &down, &view(&up), &|_| Vec::new());
        assert!(courtesy.awaited().is_none() && courtesy.is_due());

        let mut again = up.clone();
        let mut flapping = courtesy.clone();
        again.apply(&Command::NodesDown {
            nodes: vec![(other, up.life_of(other).1)],
        });
        flapping.follow(start, &up, &view(&again), &|_| Vec::new());
        assert!(flapping.may_be_taken(me, held));
        assert!(!courtesy.tidy(start + BACK, &|_| false).is_due());
    }
}
