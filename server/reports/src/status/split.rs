//! The report of a cluster whose nodes have two lineages.

use super::{Problem, ProblemCode, Status, list, node_name};
use cluster::node::OtherSide;
use cluster::{Epoch, NodeId, VecSet, View};

/// The nodes with one lineage.
struct Side {
    names: Vec<String>,
    epoch: Epoch,
    has_majority: bool,
}

impl Side {
    fn describe(&self) -> String {
        let state = if self.has_majority {
            "in service"
        } else {
            "waiting"
        };
        format!("{} (epoch {}, {state})", list(&self.names), self.epoch.0)
    }

    /// The steps that keep this side.
    fn keep(&self, other: &Side) -> String {
        let mut steps = format!(
            "to keep the files of {}: run 'pulsar stop' on {}, and then 'pulsar recover --rejoin \
             --accept-loss' and 'pulsar start' there",
            list(&self.names),
            list(&other.names)
        );
        if !self.has_majority
            && let Some(first) = self.names.first()
        {
            steps += &format!(
                ", and at last 'pulsar stop', 'pulsar recover --accept-loss' and 'pulsar start' \
                 on {first}"
            );
        }
        steps
    }
}

/// The problem that shows both sides. `None` if no peer has another lineage.
pub(super) fn problem(status: &Status, view: &View, others: &[OtherSide]) -> Option<Problem> {
    let name = |node: &NodeId| node_name(&view.config, *node);
    let strangers: VecSet<NodeId> = others.iter().map(|other| other.node).collect();
    let other = Side {
        names: strangers.iter().map(name).collect(),
        epoch: others.iter().map(|other| other.epoch).max()?,
        has_majority: others.iter().any(|other| other.has_leader),
    };

    // A node outside a majority does not know who else shares its lineage.
    let mut members = view.config.up();
    members.retain(|node| status.current && !strangers.contains(node));
    members.insert(view.me);
    let own = Side {
        names: members.iter().map(name).collect(),
        epoch: view.epoch(),
        has_majority: status.current,
    };

    let what = format!(
        "a restored machine or 'pulsar recover' has split the cluster into {} and {}; each side \
         may have files that the other lacks",
        own.describe(),
        other.describe()
    );
    let action = format!(
        "choose a side, and first copy what you need off the other; {}; {}",
        own.keep(&other),
        other.keep(&own)
    );
    Some(Problem::new(ProblemCode::ClusterSplit, what, action))
}
