//! Collects the busiest programs of the other nodes for `pulsar top --all`, and names busy files.
//!
//! Excludes: the counting, which the daemon does.

use crate::base::peers::ProgramsAnswerer;
use crate::base::questions::ProgramsReply;
use crate::mounts::MountTopic;
use fs::Ino;
use reports::names::show_path;
use reports::programs::{NodePrograms, ProgramOrder};
use reports::status::node_name;
use std::time::Duration;

/// How long a node may take for its report.
const REPORT_TIME_MAX: Duration = Duration::from_secs(3);

impl MountTopic {
    /// Sets the function that answers [`MountTopic::programs_of_others`] on this node.
    pub fn answer_for_programs(&self, answer: ProgramsAnswerer) {
        if let Some(peers) = self.base.peers.get() {
            peers.answer_for_programs(answer);
        }
    }

    /// Asks all other nodes for their busiest programs. A node that is down or silent gets an entry
    /// that says so.
    pub async fn programs_of_others(&self, order: ProgramOrder) -> Vec<NodePrograms> {
        let config = self.base.config();
        let me = self.base.cluster.local();
        let asked = Vec::from_iter(config.up().into_iter().filter(|node| *node != me));

        let mut replies = self
            .base
            .ask_within::<ProgramsReply>(&asked, order, REPORT_TIME_MAX)
            .await;
        let mut all = Vec::new();
        for (id, info) in config.nodes.iter().filter(|(id, _)| **id != me) {
            let obstacle = if info.up {
                "it has not answered"
            } else {
                "it is down"
            };
            let report = replies.remove(id).and_then(|reply| reply.programs);
            all.push(
                report.unwrap_or_else(|| NodePrograms::missing(node_name(&config, *id), obstacle)),
            );
        }
        all
    }

    /// The name of the file system that has an inode.
    pub fn fs_name_of(&self, ino: Ino) -> Option<String> {
        let config = self.base.config();
        let mirror = config.mirrors.get(&ino.block().mirror)?;
        Some(config.filesystems.get(&mirror.fs)?.name.clone())
    }

    /// The printable path of an inode, unless it has lost its name, or another file has its number
    /// by now. This waits while a directory is out of reach.
    pub async fn path_in(&self, fs: &str, ino: Ino, generation: Option<u64>) -> Option<String> {
        let (_, fs) = self.filesystem(fs).await.ok()?;
        let path = fs.path_of(ino).await.ok()??;
        if let Some(generation) = generation
            && fs.attributes(ino).await.ok()?.generation != generation
        {
            return None;
        }
        Some(show_path(&path))
    }
}
