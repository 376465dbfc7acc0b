//! Asks all nodes which programs rely on the files that a restore would change, and takes
//! their locks from the nodes that are down.
//!
//! Invariants:
//! - Each node that is up has answered, or the result names it. Silence never counts as a no.
//! - A node of an older version never gets a question that it cannot decode.
//!
//! Excludes: the search among a node's processes, which its daemon does.

use crate::base::peers::UsersAnswerer;
use crate::base::questions::{LocksReply, UsersQuestion, UsersReply};
use crate::snapshots::SnapshotTopic;
use cluster::config::Level;
use cluster::{BoxFuture, FsId, NodeId, VecSet};
use failure::{Context, Outcome};
use fs::Ino;
use reports::names::show_name;
use reports::status::facts::NodeFacts;
use reports::status::node_name;
use reports::users::{FileUse, FileUser, UserCensus};
use sld::ObjectId;
use sld::locks::{LockAnswer, LockKind, LockRange, LockSpace, LockTarget};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The most files in one question.
const FILES_MAX: usize = 65_536;
/// The most users in one reply.
const USERS_MAX: usize = 64;
/// The most files whose locks are being asked for at a time.
const LOCK_QUERIES_MAX: usize = 128;
/// A lock owner that stands for no process, so that the locks of all processes conflict with it.
const NO_OWNER: u64 = u64::MAX;
/// How long a node may take to answer. It may have to read much of `/proc`.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(30);
/// The pause before a node gets a question again.
const PAUSE: Duration = Duration::from_millis(300);

/// Finds the programs of this node that write or run some files. `None` if it cannot tell now.
/// Without any file, it writes back the stores in shared mappings instead.
pub type UserSearch =
    Arc<dyn Fn(FsId, BTreeSet<Ino>) -> BoxFuture<'static, Option<Vec<FileUser>>> + Send + Sync>;

impl SnapshotTopic {
    /// Sets the function with which this node answers [`SnapshotTopic::users_of`]. The node adds
    /// the holders of locks itself.
    pub fn answer_for_users(self: &Arc<Self>, search: UserSearch) {
        let weak = Arc::downgrade(self);
        let answer: UsersAnswerer = Arc::new(move |UsersQuestion { fs, files }| {
            let topic = weak.upgrade();
            let search = search.clone();
            Box::pin(async move {
                let mut users = topic?.lockers_of(&files);
                users.extend(search(fs, files).await?);
                users.truncate(USERS_MAX);
                Some(users)
            })
        });
        if let Some(peers) = self.base.peers.get() {
            peers.answer_for_users(answer);
        }
    }

    /// Describes a process of this node that uses a file.
    pub fn own_user(&self, ino: Ino, how: FileUse, pid: Option<u32>) -> FileUser {
        let name = pid.and_then(|pid| self.base.host.program_name(pid));
        FileUser {
            node: node_name(&self.base.config(), self.base.cluster.local()),
            ino,
            how,
            pid,
            command: name.map(|name| show_name(&name)),
        }
    }

    /// This node's processes that hold a lock on one of the files, up to [`USERS_MAX`] of them.
    fn lockers_of(&self, files: &BTreeSet<Ino>) -> Vec<FileUser> {
        let mut lockers = BTreeSet::new();
        for lock in self.base.locks.list() {
            if let ObjectId::Inode(inode) = lock.target.object
                && !lock.waits
                && files.contains(&Ino(inode))
            {
                lockers.insert((Ino(inode), lock.pid));
            }
        }
        let first = lockers.into_iter().take(USERS_MAX);
        Vec::from_iter(first.map(|(ino, pid)| self.own_user(ino, FileUse::Locks, Some(pid))))
    }

    /// Lets all nodes write back what programs have stored in shared mappings. Otherwise a restore
    /// would take their files for unchanged.
    pub async fn gather_mapped_stores(&self, fs: FsId) {
        // Window rc.4: its nodes do not know the question, and so `users_of` will name them.
        if self.base.config().level < Level::GUARDS {
            return;
        }

        // A question without files asks for the write-back. The replies do not matter, because
        // `users_of` will name a node that stays silent.
        let files = BTreeSet::new();
        let question = UsersQuestion { fs, files };
        let ignored = &mut UserCensus::default();
        self.ask_for_users(&self.base.config().up(), &question, ignored)
            .await;
    }

    /// The programs that lock, write or run these files on the nodes that are up. The list may be
    /// incomplete, because the search ends once it has found a user or a silent node.
    pub async fn users_of(&self, fs: FsId, files: &BTreeSet<Ino>) -> UserCensus {
        let mut census = UserCensus::default();
        if files.is_empty() {
            return census;
        }

        let mut nodes = self.base.config().up();
        if self.base.config().level < Level::GUARDS {
            self.ask_older_nodes(fs, files, &mut nodes, &mut census)
                .await;
        }

        let files = Vec::from_iter(files.iter().copied());
        for chunk in files.chunks(FILES_MAX) {
            let question = UsersQuestion {
                fs,
                files: chunk.iter().copied().collect(),
            };
            self.ask_for_users(&nodes, &question, &mut census).await;
            if !census.users.is_empty() || !census.silent.is_empty() {
                break;
            }
        }
        census
    }

    /// Whether a node is down, so that [`SnapshotTopic::users_of`] cannot ask it.
    pub fn has_absent_node(&self) -> bool {
        self.base.config().nodes.values().any(|node| !node.up)
    }

    /// Takes the locks on these files from the nodes that are down, whose programs then get `EIO`
    /// when they return. It only asks whether the files are free, because that answer binds like a
    /// lock. Returns whether all were free.
    ///
    /// # Errors
    /// If the daemon stops.
    pub async fn void_absent_locks(&self, files: &BTreeSet<Ino>) -> Outcome<bool> {
        let mut are_free = true;
        let files = Vec::from_iter(files.iter().copied());
        for chunk in files.chunks(LOCK_QUERIES_MAX) {
            let mut queries = JoinSet::new();
            for ino in chunk {
                for space in [LockSpace::Record, LockSpace::Flock] {
                    let locks = self.base.locks.clone();
                    let object = ino.object();
                    let target = LockTarget { object, space };
                    queries.spawn(async move {
                        let query = locks.query(target, NO_OWNER, LockRange::ALL, LockKind::Write);
                        query.await
                    });
                }
            }
            for answer in queries.join_all().await {
                let answer = answer.context(|| "cannot ask for the locks of the files".into())?;
                are_free &= answer == LockAnswer::Free;
            }
        }
        Ok(are_free)
    }

    /// Repeats a question until each node has answered it or is down, or the time is over. Adds the
    /// users that the nodes report to `census`, and also the nodes that have stayed silent.
    async fn ask_for_users(
        &self,
        nodes: &VecSet<NodeId>,
        question: &UsersQuestion,
        census: &mut UserCensus,
    ) {
        let deadline = Instant::now() + ANSWER_TIME_MAX;
        let mut waiting = nodes.to_vec();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let replies = self
                .base
                .ask_within::<UsersReply>(&waiting, question.clone(), left)
                .await;
            for (node, reply) in replies {
                if let Some(users) = reply.users {
                    census.users.extend(users);
                    waiting.retain(|other| *other != node);
                }
            }

            let config = self.base.config();
            waiting.retain(|node| config.up().contains(node));
            if waiting.is_empty() || Instant::now() + PAUSE > deadline {
                let names = waiting.iter().map(|node| node_name(&config, *node));
                census.silent.extend(names);
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// Leaves only those in `nodes` that are known to understand the question for users. If an
    /// older node has the file system mounted, `census` gets its name and its locks on the files.
    /// It also gets the names of the nodes that are up but silent.
    // Window rc.4: it cannot tell who writes or runs a file.
    async fn ask_older_nodes(
        &self,
        fs: FsId,
        files: &BTreeSet<Ino>,
        nodes: &mut VecSet<NodeId>,
        census: &mut UserCensus,
    ) {
        let config = self.base.config();
        let fs_name = config.filesystems.get(&fs).map(|info| &info.name);
        let all_facts = self
            .base
            .ask_within::<NodeFacts>(nodes, (), ANSWER_TIME_MAX)
            .await;

        let has_it_mounted = |facts: &NodeFacts| {
            facts
                .mounts
                .served
                .iter()
                .any(|mount| Some(&mount.fs) == fs_name)
        };

        let mut older = Vec::new();
        for node in std::mem::take(nodes) {
            match all_facts.get(&node) {
                Some(facts) if facts.base.level >= Level::GUARDS => {
                    nodes.insert(node);
                }
                Some(facts) if has_it_mounted(facts) => {
                    older.push(node);
                    census.older.push(node_name(&config, node));
                }
                // An older node without a mount has no users.
                Some(_) => {}
                None if self.base.config().up().contains(&node) => {
                    census.silent.push(node_name(&config, node));
                }
                None => {}
            }
        }

        self.ask_for_lockers(&older, files, census).await;
    }

    /// Adds the processes of some nodes that hold a lock on one of the files to `census`.
    // Window rc.4: newer nodes name them in their answer to the question for users.
    async fn ask_for_lockers(
        &self,
        nodes: &[NodeId],
        files: &BTreeSet<Ino>,
        census: &mut UserCensus,
    ) {
        for (_, reply) in self.base.ask::<LocksReply>(nodes, ()).await {
            for lock in reply.locks.locks {
                if !lock.waits && files.contains(&Ino(lock.inode)) {
                    census.users.push(FileUser {
                        node: lock.node,
                        ino: Ino(lock.inode),
                        how: FileUse::Locks,
                        pid: Some(lock.pid),
                        command: lock.command,
                    });
                }
            }
        }
    }
}
