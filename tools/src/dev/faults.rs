//! Kills, stops and freezes the nodes of a local cluster, and breaks their networks.

use super::args::{DevVerb, Nodes};
use super::{Dev, netns};
use crate::daemons;
use daemon::mounts::holder::MountHolders;
use daemon::process;
use nix::sys::signal::Signal;
use node::failure::{EXIT_USAGE, Failure, Outcome};
use services::shell::Keepers;
use std::time::Duration;

impl Dev {
    /// Applies a fault to the nodes that the verb names, or ends one.
    pub(super) fn act(&self, verb: &DevVerb) -> Outcome<()> {
        let (DevVerb::Kill(Nodes { nodes })
        | DevVerb::Crash(Nodes { nodes })
        | DevVerb::Stop(Nodes { nodes })
        | DevVerb::Pause(Nodes { nodes })
        | DevVerb::Resume(Nodes { nodes })
        | DevVerb::Cut { nodes: Nodes { nodes }, .. }
        | DevVerb::Slow { nodes: Nodes { nodes }, .. }
        | DevVerb::Heal(Nodes { nodes })) = verb
        else {
            return Ok(());
        };
        self.known(nodes)?;
        match verb {
            DevVerb::Kill(_) | DevVerb::Crash(_) => {
                if matches!(verb, DevVerb::Kill(_)) {
                    nodes
                        .iter()
                        .try_for_each(|node| self.settings(*node).map(|settings| MountHolders::of(&settings).dismiss()))?;
                }
                self.signal(nodes, Signal::SIGKILL)?;
                for node in nodes {
                    if let Ok(settings) = self.settings(*node)
                        && let Some(process) = process::daemon_of(&settings)
                        && !process.wait_gone(Duration::from_secs(10))
                    {
                        return Err(Failure::new(format!("n{node}: process {} does not exit; see 'dmesg'", process.pid)));
                    }
                    if matches!(verb, DevVerb::Kill(_)) {
                        self.kill_services(*node)?;
                    }
                    say!("n{node} killed");
                }
            }
            DevVerb::Stop(_) => {
                for node in nodes {
                    let stopped = daemons::stop_daemon(&self.settings(*node)?, daemon::STOP_TIME_MAX)?;
                    say!("n{node} {}", if stopped { "stopped" } else { "was not running" });
                }
            }
            DevVerb::Pause(_) | DevVerb::Resume(_) => {
                let pause = matches!(verb, DevVerb::Pause(_));
                self.signal(nodes, if pause { Signal::SIGSTOP } else { Signal::SIGCONT })?;
                for node in nodes {
                    say!("n{node} {}", if pause { "frozen" } else { "resumed" });
                }
            }
            DevVerb::Cut { .. } | DevVerb::Slow { .. } | DevVerb::Heal(_) => {
                nodes.iter().try_for_each(|node| self.rewire(*node, verb))?
            }
            _ => {}
        }
        Ok(())
    }

    /// Cuts, slows down or heals the network of a node.
    fn rewire(&self, node: usize, verb: &DevVerb) -> Outcome<()> {
        let network = self.network().ok_or_else(|| {
            Failure::new("this cluster has no network of its own; make it with 'pulsar dev up --netns'").code(EXIT_USAGE)
        })?;
        match *verb {
            DevVerb::Cut { from: Some(other), one_way, .. } => {
                self.known(&[other])?;
                if other == node {
                    return Err(Failure::new(format!("--from must name another node than {node}")).code(EXIT_USAGE));
                }
                network.drop_packets(node, other)?;
                if !one_way {
                    network.drop_packets(other, node)?;
                }
                say!("n{node} cut off from n{other}");
            }
            DevVerb::Cut { .. } => {
                network.set_link(node, false)?;
                say!("n{node} cut off");
            }
            DevVerb::Slow { mbit, .. } => {
                network.limit(node, mbit)?;
                say!("n{node} limited to {mbit} Mbit/s");
            }
            _ => {
                network.heal(node, self.record.nodes)?;
                say!("n{node} connected");
            }
        }
        Ok(())
    }

    fn signal(&self, nodes: &[usize], signal: Signal) -> Outcome<()> {
        let mut processes = Vec::new();
        for node in nodes {
            processes.push(self.process(*node).ok_or_else(|| Failure::new(format!("n{node} is not running")))?);
        }
        processes.into_iter().try_for_each(|p| p.signal(signal))
    }

    /// Kills the keepers of a node and their programs, and removes their addresses from its network.
    fn kill_services(&self, node: usize) -> Outcome<()> {
        let (keepers, netns) = (Keepers::beside(&self.settings(node)?.control), self.netns(node));
        let inside = std::thread::spawn(move || netns.as_deref().map_or(Ok(()), netns::enter).map(|()| _ = keepers.clear_all()));
        inside.join().unwrap_or(Ok(()))
    }
}
