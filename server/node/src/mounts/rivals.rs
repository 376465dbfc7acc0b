//! Tells an NFS server's mount whether a lock that a client reclaims has had a *rival*: a
//! conflicting lock of another mount, after the previous server has ended.
//!
//! Nobody knows when a server ends. But it has all its locks while it takes a new one, so no rival
//! can precede that moment. Each node therefore remembers the locks of its other mounts since the
//! server's last new lock. During the grace period the next server asks all nodes.
//!
//! Invariants:
//! - No program but the server waits for any of this.
//! - A node that misses a message remembers more, never less.
//! - While the server may have ended, a node sends its locks to the others. So the next server
//!   needs no answer from a node that has left.
//! - If no member remembers the previous server, as after a cold start, each lock counts as having
//!   had a rival.
//!
//! Excludes: the grace period itself (`daemon`), and the refusal (`fuse`).

use crate::base::questions::{RivalNews, RivalReply};
use crate::mounts::MountTopic;
use cluster::{Epoch, Instant, NodeId};
use sld::Grant;
use sld::absence::GrantSet;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a node keeps the record of a server of which it hears nothing.
const SILENCE_MAX: Duration = Duration::from_hours(24);
/// How long a server waits for the answers of all members. Then it refuses the lock.
const ASKING_TIME_MAX: Duration = Duration::from_secs(20);
/// The pause before a node asks again.
const PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of locks in one message.
const BATCH_MAX: usize = 1000;

/// The locks of other mounts that can be rivals of one server's locks.
struct Record {
    /// Those before the last [`RivalNews::Runs`], and those after it.
    older: GrantSet,
    newer: GrantSet,
    /// The last epoch in which the server has run. `None` if it may have ended in that one.
    runs_in: Option<Epoch>,
    /// Whether the record reaches back to a time at which the server ran.
    remembers: bool,
    unsent: Vec<Grant>,
    heard: Instant,
}

/// One node's memory of the rivals. Pure.
#[derive(Default)]
pub(super) struct Rivals {
    /// All locks of this daemon. They count for a server of which it has not heard yet.
    since_start: GrantSet,
    /// By the name of the service.
    records: BTreeMap<String, Record>,
}

impl Rivals {
    fn record(&mut self, service: &str, now: Instant) -> &mut Record {
        let record = self.records.entry(service.into());
        let record = record.or_insert_with(|| Record {
            older: GrantSet::default(),
            newer: self.since_start.clone(),
            runs_in: Some(Epoch(0)),
            remembers: false,
            unsent: Vec::new(),
            heard: now,
        });
        record.heard = now;
        record
    }

    /// Notes a lock of a mount. `server` is the service whose own mount that is.
    fn note(&mut self, grant: Grant, server: Option<&str>, epoch: Epoch, now: Instant) {
        if let Some(service) = server {
            self.record(service, now);
        }
        self.since_start.add(grant);
        self.records
            .retain(|_, record| now.since(record.heard) < SILENCE_MAX);

        for (service, record) in &mut self.records {
            // A new epoch may have excluded the server's node.
            let may_have_ended = record.runs_in.is_none_or(|last| last < epoch);
            if server != Some(service) && record.newer.add(grant) && may_have_ended {
                record.unsent.push(grant);
            }
        }
    }

    /// Takes news of a server.
    fn hear(&mut self, service: &str, news: RivalNews, epoch: Epoch, now: Instant) -> RivalReply {
        let record = self.record(service, now);
        let mut has_rival = false;
        match news {
            // A node that was cut off does not know that its locks are gone.
            RivalNews::Locks(then) | RivalNews::Runs(then) if then < epoch => {}
            RivalNews::Locks(then) => {
                record.older = GrantSet::default();
                record.newer = GrantSet::default();
                record.runs_in = Some(then);
                record.remembers = true;
                record.unsent.clear();
            }
            RivalNews::Runs(then) => {
                record.older = std::mem::take(&mut record.newer);
                record.runs_in = Some(then);
                record.remembers = true;
            }
            RivalNews::Ended => {
                record.runs_in = None;
                record.unsent = [record.older.list(), record.newer.list()].concat();
            }
            RivalNews::Remembered => record.remembers = true,
            RivalNews::Granted(grants) => {
                for grant in grants {
                    record.newer.add(grant);
                }
            }
            RivalNews::Reclaims(lock) => {
                has_rival = record.older.may_conflict(lock) || record.newer.may_conflict(lock);
            }
        }
        RivalReply {
            remembers: record.remembers,
            has_rival,
        }
    }

    fn has_unsent(&self) -> bool {
        let mut records = self.records.values();
        records.any(|record| !record.unsent.is_empty())
    }

    fn take_unsent(&mut self) -> Option<(String, Vec<Grant>)> {
        let mut records = self.records.iter_mut();
        let (service, record) = records.find(|(_, record)| !record.unsent.is_empty())?;
        let kept = record.unsent.len().saturating_sub(BATCH_MAX);
        Some((service.clone(), record.unsent.split_off(kept)))
    }
}

impl MountTopic {
    fn change_rivals<T>(&self, change: impl FnOnce(&mut Rivals, Epoch, Instant) -> T) -> T {
        let epoch = self.base.locks.epoch();
        let mut rivals = self.rivals.lock();
        let result = change(&mut rivals, epoch, self.base.cluster.now());
        if rivals.has_unsent() {
            // The task `send_rivals` continues.
            self.has_unsent_rivals.notify_one();
        }
        result
    }

    /// Notes a record lock before its program hears of it. `server` is the service whose own mount
    /// has taken it.
    pub fn note_lock(&self, grant: Grant, server: Option<&str>) {
        self.change_rivals(|rivals, epoch, now| rivals.note(grant, server, epoch, now));
    }

    pub(crate) fn answer_about_rivals(&self, service: &str, news: RivalNews) -> RivalReply {
        self.change_rivals(|rivals, epoch, now| rivals.hear(service, news, epoch, now))
    }

    /// Returns whether any node remembers the server.
    async fn tell_of_server(&self, service: &str, news: RivalNews) -> bool {
        let replies = self.base.ask_all::<RivalReply>((service.into(), news));
        let mut replies = replies.await.into_iter().filter_map(|(_, reply)| reply);
        replies.any(|reply| reply.remembers)
    }

    /// Tells all nodes that a server takes a lock outside its grace period, or starts without one.
    /// The server must wait for this, so that it cannot end meanwhile.
    pub async fn server_locks(&self, service: &str) {
        let news = RivalNews::Locks(self.base.locks.epoch());
        self.tell_of_server(service, news).await;
    }

    /// Tells all nodes that a server runs outside its grace period. They forget the locks that
    /// precede the previous such call, so the records of an idle server stay small.
    pub async fn server_runs(&self, service: &str) {
        let news = RivalNews::Runs(self.base.locks.epoch());
        self.tell_of_server(service, news).await;
    }

    /// Tells all nodes that a server has ended. They exchange their records, so the memory of the
    /// server outlasts restarts of one node after another.
    pub async fn server_has_ended(&self, service: &str) {
        if self.tell_of_server(service, RivalNews::Ended).await {
            self.tell_of_server(service, RivalNews::Remembered).await;
        }
    }

    /// Whether a lock may have had a rival. The server must hold it, so that none can follow the
    /// answers.
    pub async fn has_rival(&self, service: &str, lock: Grant) -> bool {
        let asking = async {
            let mut answered: Vec<NodeId> = Vec::new();
            let mut is_remembered = false;
            for round in 0.. {
                let mut missing = Vec::from_iter(self.base.config().up());
                missing.retain(|node| !answered.contains(node));
                if missing.is_empty() {
                    break;
                }
                if round > 0 {
                    tokio::time::sleep(PAUSE).await;
                }

                let question = (service.into(), RivalNews::Reclaims(lock));
                for (node, reply) in self.base.ask::<RivalReply>(&missing, question).await {
                    if reply.has_rival {
                        return true;
                    }
                    is_remembered |= reply.remembers;
                    answered.push(node);
                }
            }
            !is_remembered
        };
        let answer = tokio::time::timeout(ASKING_TIME_MAX, asking).await;
        answer.unwrap_or(true)
    }

    /// Sends this node's locks to the others, while a server may have ended.
    pub(super) async fn send_rivals(self: Arc<Self>) {
        loop {
            let unsent = self.rivals.lock().take_unsent();
            match unsent {
                Some((service, grants)) => {
                    self.tell_of_server(&service, RivalNews::Granted(grants))
                        .await;
                }
                None => self.has_unsent_rivals.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sld::ObjectId;
    use sld::locks::{LockKind, LockRange, LockSpace, LockTarget};

    const NOW: Epoch = Epoch(5);

    fn lock(file: u64) -> Grant {
        Grant {
            target: LockTarget {
                object: ObjectId::Inode(file),
                space: LockSpace::Record,
            },
            kind: LockKind::Write,
            range: LockRange::ALL,
        }
    }

    fn hear(rivals: &mut Rivals, news: RivalNews) -> bool {
        rivals.hear("nfs", news, NOW, Instant::default()).has_rival
    }

    fn note(rivals: &mut Rivals, file: u64, server: Option<&str>) {
        rivals.note(lock(file), server, NOW, Instant::default());
    }

    fn refused(rivals: &mut Rivals) -> Vec<u64> {
        Vec::from_iter((0..9).filter(|file| hear(rivals, RivalNews::Reclaims(lock(*file)))))
    }

    #[test]
    fn only_later_locks_of_others_count() {
        let mut rivals = Rivals::default();
        note(&mut rivals, 1, None);
        assert_eq!(refused(&mut rivals), [1]);

        hear(&mut rivals, RivalNews::Locks(NOW));
        note(&mut rivals, 2, Some("nfs"));
        note(&mut rivals, 3, Some("smb"));
        hear(&mut rivals, RivalNews::Locks(Epoch(4)));
        hear(&mut rivals, RivalNews::Runs(NOW));
        note(&mut rivals, 4, None);
        assert_eq!(refused(&mut rivals), [3, 4]);

        hear(&mut rivals, RivalNews::Runs(NOW));
        assert_eq!(refused(&mut rivals), [4]);
    }

    #[test]
    fn locks_travel_only_after_an_end() {
        let mut rivals = Rivals::default();
        hear(&mut rivals, RivalNews::Locks(NOW));
        note(&mut rivals, 1, None);
        assert_eq!(rivals.take_unsent(), None);

        hear(&mut rivals, RivalNews::Ended);
        note(&mut rivals, 2, None);
        note(&mut rivals, 2, None);
        let sent = vec![lock(1), lock(2)];
        assert_eq!(rivals.take_unsent(), Some(("nfs".into(), sent)));
    }
}
