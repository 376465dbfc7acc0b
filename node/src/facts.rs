//! Collects the facts for `status` and `top`, and answers the questions of other nodes.

use crate::node::Node;
use crate::questions::{
    DeadReply, Envelope, GcReply, Heard, HistoryReply, HoldersReply, LoadReply, LocksReply,
    LossesReply, NodeFacts, ProbeReply, PromiseReply, Question, Reply, ServicesReply,
    SnapshotReply, UsedReply,
};
use cluster::NodeId;
use cluster::config::Config;
use failure::{Cause, Failure};
use reports::answer::{TaskAction, Waits, Work};
use reports::status::{
    Build, DiskFacts, Facts, Hardware, MountInfo, SCHEMA_VERSION, SpaceUse, Status,
};
use reports::{resyncs, status};
use sld::Disk;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a report waits for facts from other nodes.
const PEERS_TIME_MAX: Duration = Duration::from_millis(600);
/// A daemon that is not in the majority after this time counts as cut off. Admission can wait for
/// the old daemon's lease.
const STARTING_MAX: Duration = Duration::from_secs(15);

/// The most removed directories in one reply.
const DEAD_MAX: usize = 16_384;

impl Node {
    /// The removed directories that the kernel of any node still holds.
    pub async fn dead_directories(&self, fs: cluster::FsId) -> BTreeSet<fs::Ino> {
        let replies = self
            .ask::<DeadReply>(&Vec::from_iter(self.config().up()), fs)
            .await;
        replies
            .into_iter()
            .flat_map(|(_, reply)| reply.dead)
            .collect()
    }

    /// Answers a question of another node.
    pub(crate) fn answer(&self, question: Question) -> Envelope {
        match question {
            Question::Facts => self.facts().seal(),
            Question::Scrub(action) => self.answer_scrub(action).seal(),
            Question::PauseScrub(is_paused) => self.answer_scrub_pause(is_paused).seal(),
            Question::Gc(action) => {
                if action == TaskAction::Stop {
                    self.collector.stop();
                }
                GcReply {
                    gc: self.collector.report(),
                }
                .seal()
            }
            Question::Locks => LocksReply {
                locks: self.local_locks(),
            }
            .seal(),
            Question::Losses => LossesReply {
                losses: self.local_losses(),
            }
            .seal(),
            Question::HearOfLosses(marks) => {
                self.hear_of_losses(&marks);
                Heard {}.seal()
            }
            Question::History(offer) => {
                let history = self.history().answer(offer);
                HistoryReply { history }.seal()
            }
            Question::Load => {
                let load = self.own_load();
                LoadReply { load }.seal()
            }
            Question::Promise(promise) => {
                let exists = self.config().filesystems.contains_key(&promise.fs);
                let idle = if exists {
                    // This opens the disk, so the promise also binds a later mount.
                    self.sld.disk(promise.fs).promise(&promise)
                } else {
                    None
                };
                PromiseReply { idle }.seal()
            }
            Question::GrantsAfter(epoch) => self.own_grants_after(epoch).seal(),
            Question::UsedAfter(question) => UsedReply {
                used: self.sld.used_after(&question),
            }
            .seal(),
            Question::Holders(objects) => HoldersReply {
                holders: self.holders(&objects),
            }
            .seal(),
            Question::Timers => self.answer_timers().seal(),
            Question::Services(_) => ServicesReply::default().seal(),
            Question::Target(_) => crate::questions::TargetReply::default().seal(),
            Question::Programs(_) => crate::questions::ProgramsReply::default().seal(),
            Question::Users(_) => crate::questions::UsersReply::default().seal(),
            Question::Unmounted((fs, revision)) => {
                let mount_points = self.mount_promises.promise(&self.config(), fs, revision);
                crate::questions::UnmountedReply { mount_points }.seal()
            }
            Question::Alerts(_) => crate::questions::AlertsReply::default().seal(),
            Question::Probe(_) => ProbeReply::default().seal(),
            Question::SnapshotPoint(_) => SnapshotReply::default().seal(),
            Question::DeadDirectories(id) => {
                let fs = self.open.lock().get(&id).and_then(|fs| fs.get().cloned());
                let mut dead = fs.map(|fs| fs.dead_directories()).unwrap_or_default();
                dead.truncate(DEAD_MAX);
                DeadReply { dead }.seal()
            }
        }
    }

    /// The facts that only this node knows.
    fn facts(&self) -> NodeFacts {
        let status = self.mirror.status();
        let config = self.config();
        let copies = status
            .disks
            .iter()
            .flat_map(|disk| disk.copies.iter().map(|copy| (disk.disk, copy)));
        let full_disks = status
            .disks
            .iter()
            .filter_map(|d| Some((format!("disk {}", d.disk), d.no_space.clone()?)));
        let full_state = self
            .state_lacks_space
            .lock()
            .clone()
            .map(|why| (status::saves::STATE_DIRECTORY.to_owned(), why));
        let dead_mounts = self.dead_mounts.lock().values().cloned().collect();
        let own_notes = self.own_notes.lock().values().flatten().cloned().collect();
        let disks_where = |is_meant: fn(&mirror::DiskStatus) -> bool| {
            let found = status.disks.iter().filter(|disk| is_meant(disk));
            found.map(|disk| disk.disk.0).collect()
        };
        let inventory = self.inventory.lock().told_by(self.cluster.local(), &config);
        let unrecorded = self.mirror.lost_news().findings();

        let mut disk_errors = Vec::new();
        let mut disk_error_causes = BTreeMap::new();
        for (name, failure) in self.disk_errors.lock().iter() {
            disk_errors.push((name.clone(), failure.message.clone()));
            disk_error_causes.extend(failure.cause.map(|cause| (name.clone(), cause)));
        }

        NodeFacts {
            level: self.host.level(),
            build: Build {
                version: Some(env!("CARGO_PKG_VERSION").into()),
                commit: Some(self.host.commit().into()),
            },

            resync: copies
                .filter_map(|(disk, copy)| {
                    Some(resyncs::progress_of(copy.mirror.0, disk.0, &copy.resync?))
                })
                .collect(),
            disks: status
                .disks
                .iter()
                .map(|d| (d.disk.0, self.disk_facts(d, &config)))
                .collect(),
            disk_errors,
            disk_error_causes,
            silent: disks_where(|disk| disk.silent),
            faulted: disks_where(|disk| disk.faulted),
            no_space: full_disks.chain(full_state).collect(),
            save_failure: self.save_failure(),
            dead_mounts,
            own_notes,
            repair_errors: Vec::from_iter(self.repair_errors.lock().clone()),
            refused_schedules: self.current_refusals(&config),
            pending_drops: self.pending_drops.lock().clone(),
            healing: self.healing_facts(&config),
            blocked: self.local_blocked(),
            database_waits: self.local_database_waits(),
            findings: self.cluster.findings(),
            hardware: self.current_hardware(&config),
            inventory,
            downtimes: self.downtimes.lock().clone(),
            loss_marks: self.losses.marks(),
            contacts: self.contacts.lock().clone(),
            runs: self.own_runs(),
            mounts: self.own_mounts(),
            waits: self
                .sld
                .waits()
                .into_iter()
                .map(|(waits, held, times)| (waits.0, held.0, times))
                .collect(),
            unrecorded_blocks: unrecorded.runs().to_vec(),
            clock_s: self.own_clock_s(),
            progress: self.progress(),
        }
    }

    fn disk_facts(&self, status: &mirror::DiskStatus, config: &Config) -> DiskFacts {
        let disk = config.disks.get(&status.disk);
        let path = disk.and_then(|disk| self.paths.lock().get(&disk.uuid).cloned());
        DiskFacts {
            path,
            front: self.ssd_of(status.disk),
            scrub_age_s: self.scrub_age_s(status),
            scrub_overdue: self.is_scrub_overdue(status),
            scrub_paused: status.scrub.is_paused,
            worn_blocks: status.scrub.worn_blocks(),
            errors: Some(status.errors),
            buffered: status.buffered,
            idle_s: self.idle_s(status.disk),
        }
    }

    /// The identities and the paths of this node's disks that belong to the cluster.
    pub fn disk_paths(&self) -> BTreeMap<[u8; 16], String> {
        let config = self.config();
        let mut paths = self.paths.lock().clone();
        paths.retain(|uuid, _| config.disks.values().any(|disk| disk.uuid == *uuid));
        paths
    }

    fn current_hardware(&self, config: &Config) -> Hardware {
        let mut hardware = self.hardware.lock().clone();
        hardware.narrow_paths = self.cluster.transport().narrow_paths();

        // The daemon's findings lag, and `status` would meanwhile blame the disks of a lost SSD.
        for disk in config.disks.keys() {
            if let Some(front) = self.mirror.front_of(*disk)
                && (front.ssd().has_failed() || front.ssd().is_silent())
            {
                let lost = (*disk, front.ssd().name().to_owned());
                if !hardware.lost_fronts.contains(&lost) {
                    hardware.lost_fronts.push(lost);
                }
            }
        }
        hardware
    }

    /// Takes the daemon's newest findings about the machine.
    pub fn set_hardware(&self, hardware: Hardware) {
        *self.hardware.lock() = hardware;
    }

    /// The mounts that this node serves.
    pub(crate) fn own_mounts(&self) -> Vec<MountInfo> {
        self.mounted
            .get()
            .map(|mounted| mounted())
            .unwrap_or_default()
    }

    /// Whether this daemon has just started, and still waits for its first lease. The lease follows
    /// the membership.
    fn is_starting(&self) -> bool {
        let was_member = self.was_member.load(Ordering::Relaxed);
        let is_member = self.cluster.view().borrow().member;
        let is_entering = if is_member {
            self.cluster.lease_until() == cluster::Instant(0)
        } else {
            !was_member
        };
        is_entering && self.uptime() < STARTING_MAX
    }

    /// The status report.
    pub async fn status(&self, mounts: Vec<MountInfo>) -> Status {
        // This comes first, so that a start that ends meanwhile cannot make the node look cut off.
        let is_starting = self.is_starting();
        let view = self.cluster.view().borrow().clone();
        let config = &*view.config;
        let lease_valid = self.cluster.lease_valid();
        let (leader, quorums) = (self.deciders)();
        let uptime_s = self.uptime().as_secs();
        let mut facts = Facts {
            lease_valid,
            is_starting,
            leader,
            quorums,
            mounts,
            uptime_s,
            cache_limit_bytes: self.sld.cache_limit() as u64,
            cached_tag_bytes: self.mirror.cached_tag_bytes(),
            ..Facts::default()
        };

        for id in config.filesystems.keys() {
            let disk = self.sld.disk(*id).status();
            facts.dirty_bytes += disk.dirty_bytes;
            facts.cached_bytes += disk.cached_bytes;
        }

        let me = self.cluster.local();
        let others: Vec<NodeId> = config.up().into_iter().filter(|n| *n != me).collect();
        let is_current = view.member && lease_valid;
        let asked = if is_current { &others[..] } else { &[] };
        let peers = self.ask_within::<NodeFacts>(asked, (), PEERS_TIME_MAX);
        let space = async {
            if is_current {
                self.space(config).await
            } else {
                BTreeMap::new()
            }
        };
        let (peers, space, healing, save_failures) = tokio::join!(
            peers,
            space,
            self.outlook.healing(&*self.host, &view.config),
            Box::pin(self.save_failures_of_absent(PEERS_TIME_MAX))
        );
        facts.save_failures = save_failures;
        facts.space = space;
        facts.healing = healing;
        self.hear_of_clocks(&peers);
        facts.now = self.now();
        facts.clock_offsets = self.lasting_offsets();

        // A node that gives no answer now may have told of its stalls before.
        for node in others.iter().filter(|node| !peers.contains_key(node)) {
            if let Some(last) = self.stalls.heard(*node, self.steady_now()) {
                facts.stalls.extend(last.stalls);
            }
        }

        let own = self.facts();
        facts.stalled_s = own.progress.stalled_s;
        for (node, known) in peers.into_iter().chain([(me, own)]) {
            self.hear_of_losses(&known.loss_marks);
            self.hear_of_devices(node, &known.inventory);
            add_node(&mut facts, node, known);
        }
        facts.inventory = self.inventory.lock().clone();

        Box::pin(self.name_databases(&mut facts.database_waits, PEERS_TIME_MAX)).await;
        facts.name = self.name.get().cloned();
        facts.losses = self
            .losses
            .marks()
            .open()
            .map(|(_, loss)| loss.clone())
            .collect();
        Status {
            page: self.page.get().cloned(),
            ..status::assess(&view, &facts)
        }
    }

    /// Used and free space. File systems that do not answer in time are left out.
    pub(crate) async fn space(&self, config: &Config) -> BTreeMap<String, SpaceUse> {
        let mut asking = JoinSet::new();
        for (id, fs) in config.filesystems.iter().filter(|(_, fs)| fs.formatted) {
            let disk = self.sld.disk(*id);
            let name = fs.name.clone();
            asking.spawn(async move {
                (
                    name,
                    tokio::time::timeout(PEERS_TIME_MAX, disk.usage()).await,
                )
            });
        }

        let known = |(name, usage)| {
            if let Ok(Ok(usage)) = usage {
                Some((name, SpaceUse::of(usage)))
            } else {
                None
            }
        };
        asking
            .join_all()
            .await
            .into_iter()
            .filter_map(known)
            .collect()
    }

    /// Counts this node's work since its daemon started, and the waits of nodes for each other.
    pub async fn work(&self) -> Work {
        let config = self.config();
        let mut waits: BTreeMap<(u32, u32), u64> = BTreeMap::new();
        let nodes: Vec<NodeId> = config.up().into_iter().collect();
        let facts = self
            .ask_within::<NodeFacts>(&nodes, (), PEERS_TIME_MAX)
            .await;
        let asked: Vec<u32> = facts.keys().map(|node| node.0).collect();
        for (waiter, holder, times) in facts.into_values().flat_map(|known| known.waits) {
            *waits.entry((waiter, holder)).or_default() += times;
        }

        let name = |node: u32| status::node_name(&config, NodeId(node));
        let waits = waits.into_iter().map(|((node, held), times)| Waits {
            node: name(node),
            held_by: name(held),
            times,
        });
        let layers = [
            fs::meters::ALL,
            sld::meters::ALL,
            sld::meters::cache::ALL,
            sld::meters::events::ALL,
            mirror::meters::ALL,
            mirror::meters::disks::ALL,
        ];
        Work {
            schema_version: SCHEMA_VERSION,
            node: name(self.cluster.local().0),
            uptime_ms: u64::try_from(self.uptime().as_millis()).unwrap_or(u64::MAX),
            meters: layers
                .iter()
                .chain([&cluster::shell::meters::ALL])
                .flat_map(|all| all.iter())
                .map(|m| m.read())
                .collect(),
            waits: waits.collect(),
            asked: asked.into_iter().map(name).collect(),
            tallies: cluster::shell::tally::read_all(),
        }
    }
}

/// Adds the facts of one node to those of the cluster.
fn add_node(facts: &mut Facts, node: NodeId, known: NodeFacts) {
    facts.levels.insert(node, known.level);
    known.add_lost_blocks_to(&mut facts.unrecorded_blocks);
    facts.resync.extend(known.resync);
    facts.stalls.extend(known.progress.stalls);
    facts.dead_mounts.extend(known.dead_mounts);
    facts
        .save_failures
        .extend(known.save_failure.map(|why| (node, why)));
    facts.repair_errors.extend(known.repair_errors);
    facts.refused_schedules.extend(known.refused_schedules);
    facts.pending_drops.extend(known.pending_drops);
    facts.database_waits.extend(known.database_waits);
    facts.blocked.extend(known.blocked);
    facts.disks.extend(known.disks);
    facts.silent.extend(known.silent);
    facts.faulted.extend(known.faulted);
    facts.absences.push(known.healing);
    facts.downtimes.extend(known.downtimes);
    facts.hardware.insert(node, known.hardware);
    facts.builds.insert(node, known.build);
    facts.findings.insert(node, known.findings);

    for note in known.own_notes {
        facts.own_notes.push((node, note));
    }
    for (name, why) in known.disk_errors {
        let cause = known.disk_error_causes.get(&name).copied();
        // Window rc.4: its nodes send the error without the cause.
        let lacks_label = why == mirror::OpenError::NotPulsar.to_string();
        let failure = Failure {
            cause: cause.or(lacks_label.then_some(Cause::NoLabel)),
            ..Failure::new(why)
        };
        facts.disk_errors.push((node, name, failure));
    }
    for (what, why) in known.no_space {
        facts.no_space.push((node, what, why));
    }
}
