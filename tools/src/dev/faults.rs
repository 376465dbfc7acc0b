//! Kills, stops and freezes the nodes of a local cluster, and breaks their networks.

use super::args::{DevVerb, Nodes};
use super::{Dev, netns};
use crate::daemons;
use daemon::mounts::keep::fd_keeper::FdKeepers;
use daemon::mounts::keep::killed;
use daemon::mounts::keep::state_files::StateFiles;
use failure::{Context, EXIT_USAGE, Failure, Outcome, bail};
use nix::sys::signal::Signal;
use services::shell::Supervisors;
use std::time::Duration;

impl Dev {
    /// Applies a fault to the nodes that the verb names, or ends one.
    pub(super) fn act(&self, verb: &DevVerb) -> Outcome<()> {
        match verb {
            DevVerb::Kill(Nodes { nodes }) | DevVerb::Crash(Nodes { nodes }) => {
                self.known(nodes)?;
                self.kill(nodes, matches!(verb, DevVerb::Kill(_)))?;
            }
            DevVerb::Stop(Nodes { nodes }) => {
                self.known(nodes)?;
                for node in nodes {
                    let stopped =
                        daemons::stop_daemon(&self.settings(*node)?, daemon::STOP_TIME_MAX)?;
                    say!(
                        "n{node} {}",
                        if stopped {
                            "stopped"
                        } else {
                            "was not running"
                        }
                    );
                }
            }
            DevVerb::Pause(Nodes { nodes }) | DevVerb::Resume(Nodes { nodes }) => {
                self.known(nodes)?;
                let pause = matches!(verb, DevVerb::Pause(_));
                self.signal(
                    nodes,
                    if pause {
                        Signal::SIGSTOP
                    } else {
                        Signal::SIGCONT
                    },
                )?;
                for node in nodes {
                    say!("n{node} {}", if pause { "frozen" } else { "resumed" });
                }
            }
            DevVerb::Cut { nodes, .. } | DevVerb::Slow { nodes, .. } | DevVerb::Heal(nodes) => {
                self.known(&nodes.nodes)?;
                for node in &nodes.nodes {
                    self.rewire(*node, verb)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Kills daemons. With `is_machine`, their descriptor keepers and services end as well.
    fn kill(&self, nodes: &[usize], is_machine: bool) -> Outcome<()> {
        if is_machine {
            for node in nodes {
                FdKeepers::of(&self.settings(*node)?).dismiss();
            }

            // No program outlives the mounts of a real machine, and tells its clients of errors.
            // The daemon in turn must not report the end of its programs.
            self.signal(nodes, Signal::SIGSTOP)?;
            for node in nodes {
                Supervisors::beside(&self.settings(*node)?.control).strike_all();
            }
        }

        self.signal(nodes, Signal::SIGKILL)?;
        for node in nodes {
            if let Some(process) = self.process(*node)
                && !killed::wait_gone(&self.settings(*node)?, process, Duration::from_secs(10))?
            {
                bail!(
                    "n{node}: process {} does not exit; see 'dmesg'",
                    process.pid
                );
            }

            if is_machine {
                StateFiles::of(&self.settings(*node)?).clear();
                self.kill_services(*node)?;
            }
            say!("n{node} killed");
        }

        Ok(())
    }

    /// Cuts, slows down or heals the network of a node.
    fn rewire(&self, node: usize, verb: &DevVerb) -> Outcome<()> {
        let network = self.network().ok_or_else(|| {
            Failure::new(format!(
                "this cluster has no network of its own; make it with '{} up --netns'",
                super::hints::launcher()
            ))
            .code(EXIT_USAGE)
        })?;
        match *verb {
            DevVerb::Cut {
                from: Some(other),
                one_way,
                ..
            } => {
                self.known(&[other])?;
                if other == node {
                    return Err(
                        Failure::new(format!("--from must name another node than {node}"))
                            .code(EXIT_USAGE),
                    );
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
        let process = |node: &usize| {
            self.process(*node)
                .ok_or_else(|| Failure::new(format!("n{node} is not running")))
        };

        // No node gets the signal unless all are running.
        let processes = nodes.iter().map(process).collect::<Outcome<Vec<_>>>()?;
        for process in processes {
            process.signal(signal)?;
        }
        Ok(())
    }

    /// Kills the supervisors of a node and their programs, and removes their addresses from its
    /// network.
    fn kill_services(&self, node: usize) -> Outcome<()> {
        let supervisors = Supervisors::beside(&self.settings(node)?.control);
        let netns = self.netns(node);
        let inside = std::thread::Builder::new().spawn(move || {
            if let Some(netns) = &netns {
                netns::enter(netns)?;
            }
            let _ = supervisors.clear_all();
            Ok(())
        });
        let inside = inside.context(|| "cannot start a thread".into())?;
        inside.join().unwrap_or(Ok(()))
    }
}
