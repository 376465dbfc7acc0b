//! The daemon's part in a change of addresses. It passes new ones to the transport, and adds to the
//! status which addresses fail.

use super::Commands;
use crate::address::has_address;
use cluster::NodeId;
use failure::{Context, Outcome};
use reports::status::{Problem, ProblemCode, Status};
use std::net::SocketAddr;

/// Adds a problem if this machine lacks the address on which its node listens.
pub fn report_own_address(node: &str, listen: SocketAddr, problems: &mut Vec<Problem>) {
    let ip = listen.ip();
    if has_address(ip) {
        return;
    }

    // Their usual remedies, such as waiting or `pulsar recover`, would mislead.
    let effects = [
        ProblemCode::CutOff,
        ProblemCode::DaemonStarting,
        ProblemCode::DaemonDown,
    ];
    for problem in problems.iter_mut() {
        if problem.is_any(&effects) {
            problem.action = "solve address_gone first".into();
        }
    }
    let what = format!("node {node} listens on {ip}, but this machine does not have that address");
    let action = "if the address has changed, run 'pulsar address NEW' here; if those of several \
                  nodes have, run 'pulsar address NODE=NEW NODE=NEW ...' on each; otherwise bring \
                  the network up";
    let gone = Problem::new(ProblemCode::AddressGone, what, action).of_node(node);
    problems.insert(0, gone);
}

impl Commands {
    /// The address on which this daemon listens. The settings may name a newer one.
    pub(crate) fn listen_address(&self) -> Outcome<SocketAddr> {
        let address = self.running.transport.local_addr();
        address.context(|| "cannot find the daemon's address".into())
    }

    pub(crate) fn look_for(&self, node: NodeId, address: &str) -> Outcome<()> {
        let parsed = address.parse::<SocketAddr>();
        let parsed = parsed.context(|| format!("cannot look for a node at {address}"))?;
        self.running.transport.look_for(node, parsed);
        Ok(())
    }

    /// Says whether this node's address is gone, and where it has looked for its peers.
    pub(crate) fn report_addresses(&self, status: &mut Status) {
        self.report_missing_peers(status);
        if let Ok(listen) = self.listen_address() {
            report_own_address(&status.node, listen, &mut status.problems);
        }
    }

    fn report_missing_peers(&self, status: &mut Status) {
        let config = self.node.config();
        let mut places = Vec::new();
        for (node, addresses) in self.running.transport.missing_peers() {
            let name = config.node_name(node);
            places.push(format!("for {name} at {}", addresses.join(" and ")));
        }
        if places.is_empty() {
            return;
        }

        let outside = [
            ProblemCode::CutOff,
            ProblemCode::ColdStart,
            ProblemCode::StateLost,
            ProblemCode::DaemonStarting,
        ];
        let search = format!("; this node has looked in vain {}", places.join(", "));
        for problem in &mut status.problems {
            if problem.is_any(&outside) {
                problem.what += &search;
            }
            if problem.is(ProblemCode::CutOff) {
                problem.action +=
                    "; if they only have new addresses, run 'pulsar address NODE=NEW ...' instead";
            }
        }
    }
}
