use super::*;
use crate::charges::Payer;
use crate::ops::data::{Allocate, At, Payload};
use crate::ops::tests::{ROOT, fresh};
use crate::planted::{self, Bug};
use crate::restore::Means;
use crate::snapshot::tests::Scene;
use crate::testing::crash::Graph;
use crate::testing::fixture::CutOff;
use crate::testing::workload::{Workload, seeds};
use crate::upkeep::compact::tests::{into_last_mirror, move_blocks};
use crate::{Caller, FsError, NewNode, RenameFlags, SetAttributes};
use cluster::config::{
    Access, Life, LimitKind, Origin, SnapshotPoint, Tenancy, TenancyStanding, Term, Title,
};
use cluster::{BLOCK_SIZE, Incarnation, NodeId};
use parking_lot::Mutex;
use sld::Kind;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

type Fs = FileSystem;

impl Tenants for sld::testing::MemoryDisk {
    fn has_tenant(&self, project: u32) -> cluster::BoxFuture<'_, Option<bool>> {
        let has_tenant = !sld::Disk::snapshots(self).tenancies.of(project).is_empty();
        Box::pin(std::future::ready(Some(has_tenant)))
    }
}

/// Nodes that share a disk in memory. A crash there loses only a node's shares and unsettled
/// changes.
struct Nodes {
    all: Arc<Mutex<Vec<Arc<Fs>>>>,
    recalls: Arc<Mutex<u32>>,
}

impl Nodes {
    /// Switches the quotas on.
    async fn new(count: u32, blocks: u32) -> Nodes {
        Nodes::on_mirrors(count, &[blocks]).await
    }

    async fn on_mirrors(count: u32, mirrors: &[u32]) -> Nodes {
        let first = fresh(mirrors).await;
        let nodes = Nodes {
            all: Arc::default(),
            recalls: Arc::default(),
        };
        let all = (1..=count).map(|node| nodes.start(&first, Life(NodeId(node), Incarnation(1))));
        *nodes.all.lock() = all.collect();

        let quota_file = first.make_quota_file().await.unwrap();
        first
            .memory()
            .change_snapshots(|all| all.quota_file = Some(quota_file.0));
        nodes.count(async {}).await;
        nodes
    }

    fn start(&self, like: &Fs, life: Life) -> Arc<Fs> {
        let fs = like.on(like.memory().of(life));
        let all = Arc::downgrade(&self.all);
        let recalls = self.recalls.clone();
        fs.on_recall(Box::new(move |only| {
            *recalls.lock() += 1;
            let all = Weak::upgrade(&all).unwrap().lock().clone();
            Box::pin(async move {
                for other in all.iter().filter(|other| other.disk().life() != life) {
                    other.return_shares(only).await.unwrap();
                }
            })
        }));
        fs.into()
    }

    fn get(&self, node: usize) -> Arc<Fs> {
        self.all.lock()[node].clone()
    }

    fn crash(&self, node: usize) {
        let old = self.get(node);
        let Life(id, Incarnation(number)) = old.disk().life();
        self.all.lock()[node] = self.start(&old, Life(id, Incarnation(number + 1)));
    }

    fn lives(&self) -> Vec<Life> {
        self.all.lock().iter().map(|fs| fs.disk().life()).collect()
    }

    /// Counts as the daemon of the first node does. `meanwhile` begins after the snapshot point.
    async fn count(&self, meanwhile: impl Future<Output = ()>) {
        let fs = self.get(0);
        let lives = self.lives();
        let slots = fs.open_slots().await.unwrap();
        let number = fs.memory().take_snapshot(Title {
            origin: Origin::Count(lives[0]),
            ..Title::default()
        });
        let had_ended = |life: Life| lives.iter().all(|own| own.0 != life.0 || own.1 > life.1);
        let snapshots = fs.disk().snapshots();
        let progress = &mut |_: &str, _, _| {};
        let count = fs.count(snapshots.all.last().unwrap(), &slots, &had_ended, progress);
        let ((), counted) = tokio::join!(biased; meanwhile, count);
        counted.unwrap();
        self.delete(number).await;
    }

    async fn delete(&self, number: SnapshotPoint) {
        let fs = self.get(0);
        fs.memory()
            .change_snapshots(|all| all.delete(&[number].into()));
        fs.expire(0, true, &mut |_, _, _| {}).await.unwrap();
    }

    async fn calls_for_count(&self) -> bool {
        self.get(0)
            .open_slots()
            .await
            .unwrap()
            .iter()
            .any(|slot| !self.lives().contains(slot))
    }

    async fn limit(&self, who: Who, blocks: Option<u64>, files: Option<u64>) {
        self.get(0)
            .change_limit(who, &|_| Some(Limit { blocks, files }))
            .await
            .unwrap();
        self.get(0).recall_shares().await.unwrap();
    }

    async fn dir(&self, parent: Ino, name: &str) -> Ino {
        self.get(0)
            .make(&ROOT, parent, name.as_bytes(), NewNode::Directory, 0o755)
            .await
            .unwrap()
            .ino
    }

    async fn project(&self, dir: Ino) -> u32 {
        let id = self
            .get(0)
            .add_project(dir, self.get(0).memory())
            .await
            .unwrap();
        self.get(0).mark_projects(&mut |_, _, _| {}).await.unwrap();
        id
    }

    /// The use of each account, according to the inodes on the disk.
    async fn truth(&self) -> BTreeMap<Who, Amount> {
        let fs = self.get(0);
        let mut truth = BTreeMap::<Who, Amount>::new();
        let accounts = BTreeMap::from_iter(fs.accounts().await.unwrap());
        let above = |id: &u32| Some(accounts.get(&Who::Project(*id))?.project?.parent);
        let inodes = fs
            .memory()
            .image()
            .into_values()
            .filter(|(tag, _)| tag.kind == Kind::Inode);
        for (payer, blocks) in inodes.filter_map(|(_, block)| Payer::of(&block)) {
            let projects = std::iter::successors(Some(payer.project), above).map(Who::Project);
            for who in projects.chain([Who::User(payer.uid), Who::Group(payer.gid)]) {
                let sum = truth.entry(who).or_default();
                *sum = *sum
                    + Amount {
                        blocks: blocks as i64,
                        files: 1,
                    };
            }
        }

        truth
    }

    async fn require_exact(&self, context: &str) {
        self.get(0).recall_shares().await.unwrap();
        let accounts = self
            .get(0)
            .accounts()
            .await
            .unwrap()
            .into_iter()
            .map(|(who, account)| (who, account.used));
        assert_eq!(
            BTreeMap::from_iter(accounts.filter(|(_, used)| *used != Amount::ZERO)),
            self.truth().await,
            "{context}"
        );
    }
}

async fn file(fs: &Fs, uid: u32, dir: Ino, name: &str) -> Result<Ino> {
    Ok(fs
        .make(
            &Caller {
                uid,
                gid: uid,
                ..ROOT
            },
            dir,
            name.as_bytes(),
            NewNode::File,
            0o644,
        )
        .await?
        .ino)
}

async fn append(fs: &Fs, ino: Ino, blocks: usize) -> Result<()> {
    fs.write(
        ino,
        At::End,
        Payload::new(0, &vec![1; blocks * BLOCK_SIZE]),
        false,
    )
    .await
    .map(drop)
}

/// Appends until not even one block fits, and lets other tasks run in between.
async fn fill(fs: &Fs, ino: Ino) -> Result<()> {
    while append(fs, ino, 5).await.is_ok() {
        tokio::task::yield_now().await;
    }
    loop {
        append(fs, ino, 1).await?;
    }
}

#[tokio::test(start_paused = true)]
async fn random_operations_overshoot_no_limit() {
    let mut refusals = 0;
    for seed in seeds(4) {
        let nodes = Nodes::new(3, 8192).await;
        let root = nodes.get(0).root();
        let outer = nodes.dir(root, "outer").await;
        let inner = nodes.dir(outer, "inner").await;
        let projects = [nodes.project(outer).await, nodes.project(inner).await].map(Who::Project);
        let limits = [
            (projects[0], 300, 60),
            (projects[1], 120, 200),
            (Who::User(1), 200, 50),
            (Who::Group(2), 250, 40),
        ];
        for (who, blocks, files) in limits {
            nodes.limit(who, Some(blocks), Some(files)).await;
        }

        let mut workload = Workload {
            open: None,
            ..Workload::new(seed, vec![root, outer, inner])
        };
        for step in 0..300 {
            let node = workload.random.below(3) as usize;
            let context = format!("seed {seed}, step {step}");
            match workload.step(&nodes.get(node)).await {
                Err(FsError::OverQuota) => refusals += 1,
                done => done.expect(&context),
            }

            match workload.random.below(60) {
                0..6 => nodes.get(node).tend_shares(step % 4 == 0).await.unwrap(),
                6..16 => tokio::time::advance(Duration::from_secs(1)).await,
                16 => nodes.crash(node),
                17 if nodes.calls_for_count().await => nodes.count(async {}).await,
                18 => _ = nodes.get(0).memory().take_snapshot(Title::default()),
                _ => {}
            }

            let truth = nodes.truth().await;
            for (who, blocks, files) in limits {
                let used = truth.get(&who).copied().unwrap_or_default();
                assert!(
                    used.blocks <= blocks as i64 && used.files <= files as i64,
                    "{context}: {who:?} has {used:?}"
                );
            }
        }

        if nodes.calls_for_count().await {
            nodes.count(async {}).await;
        }
        nodes.require_exact(&format!("seed {seed}")).await;
        assert_eq!(nodes.get(0).report().await.issues, []);
    }

    assert!(refusals > 20, "{refusals}");
}

#[tokio::test(start_paused = true)]
async fn nodes_fill_a_quota_to_its_end() {
    let nodes = Nodes::new(3, 2048).await;
    nodes.limit(Who::User(Who::EVERY), Some(500), None).await;
    let write = async |node: usize| {
        let fs = nodes.get(node);
        assert_eq!(
            fill(
                &fs,
                file(&fs, 7, fs.root(), &node.to_string()).await.unwrap()
            )
            .await,
            Err(FsError::OverQuota)
        );
    };

    tokio::join!(biased; write(0), write(1), write(2));
    assert_eq!(
        nodes.truth().await[&Who::User(7)],
        Amount {
            blocks: 500,
            files: 3
        }
    );

    // The limit spares root, and a removal on one node makes space on another.
    let fs = nodes.get(0);
    let other = nodes.get(1);
    append(&fs, file(&fs, 0, fs.root(), "large").await.unwrap(), 600)
        .await
        .unwrap();
    fs.unlink(&ROOT, fs.root(), b"0").await.unwrap();
    tokio::time::advance(Duration::from_secs(1)).await;
    append(
        &other,
        file(&other, 7, fs.root(), "again").await.unwrap(),
        50,
    )
    .await
    .unwrap();
    nodes.require_exact("filled").await;
}

#[tokio::test(start_paused = true)]
async fn a_large_removal_makes_space_at_once() {
    let nodes = Nodes::new(2, 4096).await;
    nodes.limit(Who::User(1), Some(1000), None).await;
    let fs = nodes.get(0);
    let root = nodes.get(0).root();
    for remover in [0, 1, 0].map(|node| nodes.get(node)) {
        remover.free_in_background();
        let ino = file(&fs, 1, root, "large").await.unwrap();
        for _ in 0..8 {
            append(&fs, ino, 100).await.unwrap();
        }
        remover.unlink(&ROOT, root, b"large").await.unwrap();
        tokio::time::advance(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_own_limit_keeps_the_common_one() {
    let nodes = Nodes::new(1, 256).await;
    let fs = nodes.get(0);
    nodes.limit(Who::User(Who::EVERY), Some(50), None).await;
    fs.change_limit(Who::User(7), &|old| {
        Some(Limit {
            files: Some(9),
            ..old
        })
    })
    .await
    .unwrap();

    assert_eq!(
        fill(&fs, file(&fs, 7, fs.root(), "file").await.unwrap()).await,
        Err(FsError::OverQuota)
    );
}

#[tokio::test(start_paused = true)]
async fn refused_nodes_recall_once_a_second() {
    let nodes = Nodes::new(2, 1024).await;
    nodes.limit(Who::User(1), Some(50), None).await;
    let ino = file(&nodes.get(0), 1, nodes.get(0).root(), "file")
        .await
        .unwrap();
    assert_eq!(fill(&nodes.get(0), ino).await, Err(FsError::OverQuota));

    *nodes.recalls.lock() = 0;
    for round in 0..20 {
        assert_eq!(
            append(&nodes.get(round % 2), ino, 1).await,
            Err(FsError::OverQuota)
        );
    }

    assert!(*nodes.recalls.lock() <= 2);
    nodes.limit(Who::User(1), Some(150), None).await;
    assert_eq!(fill(&nodes.get(1), ino).await, Err(FsError::OverQuota));
    assert_eq!(nodes.truth().await[&Who::User(1)].blocks, 150);
}

#[tokio::test(start_paused = true)]
async fn a_full_account_recalls_no_other() {
    let nodes = Nodes::new(2, 1024).await;
    let full = nodes.get(0);
    let other = nodes.get(1);
    nodes.limit(Who::User(Who::EVERY), Some(50), None).await;

    let calm = file(&other, 2, other.root(), "calm").await.unwrap();
    file(&other, 1, other.root(), "takes a share")
        .await
        .unwrap();
    assert_eq!(
        fill(&full, file(&full, 1, full.root(), "full").await.unwrap()).await,
        Err(FsError::OverQuota)
    );
    assert_eq!(nodes.truth().await[&Who::User(1)].blocks, 50);

    other.memory().record();
    append(&other, calm, 2).await.unwrap();
    let quota_file = Ino(other.disk().snapshots().quota_file.unwrap()).object();
    assert!(
        other
            .memory()
            .recorded()
            .iter()
            .flat_map(|op| &op.writes)
            .all(|write| write.object != quota_file)
    );
}

#[tokio::test(start_paused = true)]
async fn moves_and_new_owners_carry_the_charge() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let root = nodes.get(0).root();
    let outer = nodes.dir(root, "outer").await;
    let inner = nodes.dir(outer, "inner").await;
    let small = file(&fs, 1, root, "small").await.unwrap();
    let large = file(&fs, 1, root, "large").await.unwrap();
    append(&fs, small, 9)
        .await
        .and(append(&fs, large, 29).await)
        .unwrap();

    // The outer project comes later, and adopts the inner one.
    let [inner_id, outer_id] = [nodes.project(inner).await, nodes.project(outer).await];
    nodes.count(async {}).await;
    nodes.limit(Who::Project(outer_id), Some(20), None).await;
    nodes.limit(Who::User(2), Some(20), None).await;
    nodes.dir(root, "dir").await;

    let enter = async |name: &str| {
        fs.rename(
            &ROOT,
            root,
            name.as_bytes(),
            inner,
            name.as_bytes(),
            RenameFlags::Replace,
        )
        .await
    };

    assert_eq!(
        fs.link(small, inner, b"link").await,
        Err(FsError::CrossesBorder)
    );
    assert_eq!(
        [enter("dir").await, enter("large").await],
        [Err(FsError::CrossesBorder), Err(FsError::OverQuota)]
    );

    enter("small").await.unwrap();
    let give = async |ino| {
        fs.set_attributes(
            &ROOT,
            ino,
            SetAttributes {
                uid: Some(2),
                ..SetAttributes::default()
            },
        )
        .await
    };

    assert_eq!(
        [give(large).await.err(), give(small).await.err()],
        [Some(FsError::OverQuota), None]
    );

    nodes.require_exact("moved").await;
    let truth = nodes.truth().await;
    let accounts = [
        Who::Project(outer_id),
        Who::Project(inner_id),
        Who::User(1),
        Who::User(2),
    ];
    assert_eq!(accounts.map(|who| truth[&who].blocks), [12, 11, 30, 10]);

    let stat = fs.stat_fs_at(small).await.unwrap();
    assert_eq!((stat.blocks, stat.available), (20, 8));
    nodes
        .limit(Who::Project(outer_id), Some(1 << 30), Some(1 << 30))
        .await;

    let stat = fs.stat_fs_at(small).await.unwrap();
    assert!(
        stat.blocks - stat.free == 12 && stat.files - stat.files_free == 3 && stat.available < 1024,
        "{stat:?}"
    );

    fs.dissolve_project(outer_id, fs.memory())
        .await
        .and(fs.mark_projects(&mut |_, _, _| {}).await)
        .unwrap();
    enter("large").await.unwrap();
    nodes.count(async {}).await;
    assert!(!nodes.truth().await.contains_key(&Who::Project(outer_id)));
    nodes.require_exact("dissolved").await;
}

#[tokio::test(start_paused = true)]
async fn a_lowered_limit_allows_only_removals() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let ino = file(&fs, 1, fs.root(), "file").await.unwrap();
    append(&fs, ino, 300).await.unwrap();
    nodes.limit(Who::User(1), Some(100), None).await;
    fs.write(ino, At::Offset(0), Payload::new(0, b"in place"), false)
        .await
        .unwrap();
    fs.truncate(ino, 200 * BLOCK_SIZE as u64).await.unwrap();
    assert_eq!(append(&fs, ino, 1).await, Err(FsError::OverQuota));

    fs.truncate(ino, 50 * BLOCK_SIZE as u64).await.unwrap();
    assert_eq!(fill(&fs, ino).await, Err(FsError::OverQuota));
    assert_eq!(nodes.truth().await[&Who::User(1)].blocks, 100);
}

async fn crash_and_count() {
    let nodes = Nodes::new(3, 4096).await;
    let root = nodes.get(0).root();
    nodes.limit(Who::User(1), Some(100), None).await;
    let ino = file(&nodes.get(1), 1, root, "file").await.unwrap();
    append(&nodes.get(1), ino, 30).await.unwrap();
    nodes.crash(1);
    assert_eq!(fill(&nodes.get(1), ino).await, Err(FsError::OverQuota));
    assert!(nodes.truth().await[&Who::User(1)].blocks <= 100 && nodes.calls_for_count().await);

    let mut workload = Workload {
        open: None,
        ..Workload::new(1, vec![root])
    };
    let write = async {
        for step in 0..40 {
            let fs = nodes.get(step % 3);
            workload
                .step(&fs)
                .await
                .or_else(|error| {
                    if error == FsError::OverQuota {
                        Ok(())
                    } else {
                        Err(error)
                    }
                })
                .unwrap();
            fs.tend_shares(false).await.unwrap();
            tokio::task::yield_now().await;
        }
    };

    nodes.count(write).await;
    assert!(!nodes.calls_for_count().await);
    nodes.require_exact("counted").await;

    // A node that dies during a count calls for another one.
    let die = async {
        file(&nodes.get(2), 5, root, "late").await.unwrap();
        nodes.crash(2);
    };
    nodes.count(die).await;
    assert!(nodes.calls_for_count().await);
    nodes.count(async {}).await;
    nodes.require_exact("counted again").await;
}

#[test]
fn a_count_is_exact_while_programs_write() {
    planted::require_found(
        &[
            Bug::DeadShareIsFree,
            Bug::CountDropsRecent,
            Bug::ClosesLaterSlots,
        ],
        crash_and_count,
    );
}

/// The count closes the slot of the first incarnation, when the third has one too.
#[tokio::test]
async fn a_count_spares_a_later_dead_slot() {
    let nodes = Nodes::new(2, 256).await;
    let live_and_die = async |name| {
        file(&nodes.get(1), 1, nodes.get(1).root(), name)
            .await
            .unwrap();
        nodes.crash(1);
    };
    live_and_die("first").await;

    let meanwhile = async {
        live_and_die("second").await;
        file(&nodes.get(1), 1, nodes.get(1).root(), "third")
            .await
            .unwrap();
    };
    nodes.count(meanwhile).await;
    assert!(nodes.calls_for_count().await);
}

#[tokio::test]
async fn an_overtaken_count_changes_nothing() {
    let nodes = Nodes::new(1, 256).await;
    let fs = nodes.get(0);
    fs.memory().take_snapshot(Title {
        origin: Origin::Count(nodes.lives()[0]),
        ..Title::default()
    });

    let slow = fs.disk().snapshots().all[0].clone();
    nodes
        .count(async { _ = file(&fs, 0, fs.root(), "file").await.unwrap() })
        .await;
    assert_eq!(
        fs.count(&slow, &[], &|_| false, &mut |_, _, _| {}).await,
        Err(FsError::Again)
    );
    nodes.require_exact("overtaken").await;
}

#[tokio::test(start_paused = true)]
async fn many_nodes_share_one_account() {
    let nodes = Nodes::new(150, 1024).await;
    nodes
        .limit(Who::Project(0), Some(1 << 40), Some(1 << 40))
        .await;
    for node in 0..150 {
        file(&nodes.get(node), 0, nodes.get(0).root(), &node.to_string())
            .await
            .unwrap();
    }
    nodes.require_exact("many").await;
}

/// The quota file cannot grow then, but the removals need no entry in it.
#[tokio::test(start_paused = true)]
async fn a_full_disk_allows_removals() {
    let nodes = Nodes::new(1, 512).await;
    let fs = nodes.get(0);
    let filler = file(&fs, 1, fs.root(), "filler").await.unwrap();
    assert_eq!(fill(&fs, filler).await, Err(FsError::NoSpace));

    fs.tend_shares(true).await.unwrap();
    for id in 2.. {
        if fs
            .change_limit(Who::User(id), &|_| Some(Limit::default()))
            .await
            == Err(FsError::NoSpace)
        {
            break;
        }
    }

    // Each digit more leaves less space for a slot.
    for blocks in (0..9).map(|digits| Some(1 << (7 * digits))) {
        let _ = fs
            .change_limit(Who::User(2), &|_| {
                Some(Limit {
                    blocks,
                    files: blocks,
                })
            })
            .await;
    }

    assert_eq!(fs.call_for_count().await, Err(FsError::NoSpace));
    fs.unlink(&ROOT, fs.root(), b"filler").await.unwrap();
    fs.tend_shares(false).await.unwrap();
    assert!(nodes.calls_for_count().await);
    nodes.count(async {}).await;
    nodes.require_exact("emptied").await;
}

#[tokio::test]
async fn a_lost_leaf_lifts_no_limit() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let root = fs.root();
    let dir = nodes.dir(root, "dir").await;
    let project = nodes.project(dir).await;
    for uid in 1..150 {
        nodes.limit(Who::User(uid), Some(50), None).await;
    }
    fs.memory()
        .change_snapshots(|all| all.limit_kinds.insert(LimitKind::User));

    fs.tend_shares(true).await.unwrap();
    let quota_file = fs.disk().snapshots().quota_file.unwrap();
    for (at, (tag, _)) in fs.memory().image() {
        if tag.kind == Kind::Extents && tag.owner == quota_file {
            fs.memory().damage(at);
        }
    }
    fs.repair_all().await.unwrap();
    nodes.count(async {}).await;

    assert_eq!(file(&fs, 7, root, "a").await, Err(FsError::OverQuota));
    assert_eq!(file(&fs, 0, dir, "a").await, Err(FsError::OverQuota));
    file(&fs, 0, root, "of root").await.unwrap();

    nodes.limit(Who::User(7), Some(50), None).await;
    assert_eq!(nodes.project(dir).await, project);
    file(&fs, 7, dir, "a").await.unwrap();
    assert_eq!(file(&fs, 8, root, "b").await, Err(FsError::OverQuota));

    fs.give_up_lost_limits().await.unwrap();
    fs.recall_shares().await.unwrap();
    file(&fs, 8, root, "b").await.unwrap();
    nodes.count(async {}).await;
    nodes.require_exact("revived").await;
}

#[tokio::test]
async fn outer_limits_cover_lost_projects() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let home = nodes.dir(fs.root(), "home").await;
    let anna = nodes.dir(home, "anna").await;
    nodes.project(home).await;
    nodes.project(anna).await;

    fs.tend_shares(true).await.unwrap();
    let quota_file = Ino(fs.disk().snapshots().quota_file.unwrap());
    fs.memory().damage(quota_file.block());
    fs.repair_all().await.unwrap();
    nodes.count(async {}).await;

    let project = nodes.project(home).await;
    fs.dissolve_lost_projects(&mut |_, _, _| {}).await.unwrap();
    assert_eq!(fs.inode(anna).await.unwrap().project, project);
    nodes.count(async {}).await;
    nodes.require_exact("dissolved").await;
}

#[tokio::test]
async fn repairs_mend_the_quota_file_and_recount() {
    for victim in [Kind::Inode, Kind::Extents] {
        let nodes = Nodes::new(1, 1024).await;
        let fs = nodes.get(0);
        let root = nodes.get(0).root();
        for uid in 0..150 {
            file(&fs, uid, root, &uid.to_string()).await.unwrap();
        }

        fs.tend_shares(true).await.unwrap();
        let owners = [
            fs.disk().snapshots().quota_file.unwrap(),
            fs.lookup(root, b"7").await.unwrap().ino.0,
        ];
        let image = fs.memory().image().into_iter();
        for (at, _) in
            image.filter(|(_, (tag, _))| tag.kind == victim && owners.contains(&tag.owner))
        {
            fs.memory().damage(at);
        }

        assert!(
            file(&fs, 1, root, "new")
                .await
                .is_err_and(|error| error.is_damage())
        );
        assert_eq!(fs.repair_all().await.unwrap().issues, [], "{victim:?}");

        file(&fs, 1, root, "new").await.unwrap();
        assert!(nodes.calls_for_count().await);
        nodes.count(async {}).await;
        nodes.require_exact("repaired").await;
    }
}

#[tokio::test]
async fn a_rescued_file_leaves_its_quota() {
    let nodes = Nodes::new(1, 4096).await;
    let fs = nodes.get(0);
    let dir = nodes.dir(nodes.get(0).root(), "dir").await;
    let project = Who::Project(nodes.project(dir).await);
    let (tag, empty) = fs.memory().image()[&dir.block()].clone();
    let lost = file(&fs, 0, dir, "lost").await.unwrap();
    fs.memory().overwrite(dir.block(), tag, empty);
    let records = fs.records(lost).await.unwrap();
    assert_eq!(fs.patiently(|| fs.rescue(lost, &records)).await, Ok(true));
    nodes.require_exact("after the rescue").await;
    assert_eq!(nodes.truth().await[&project].files, 1);
}

#[tokio::test]
async fn name_and_project_move_together() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let from = nodes.dir(fs.root(), "from").await;
    let to = nodes.dir(fs.root(), "to").await;
    let project = nodes.project(to).await;
    let ino = file(&fs, 0, from, "file").await.unwrap();

    let before = fs.memory().image();
    fs.memory().record();
    fs.rename(&ROOT, from, b"file", to, b"file", RenameFlags::Whiteout)
        .await
        .unwrap();
    let graph = Graph::new(&fs.memory().recorded());
    for version in 0..graph.versions.len() {
        let image = graph.image(&before, &graph.closure([version]));
        let crashed = fs.on(sld::testing::MemoryDisk::from_image(&[1024], image));
        let has_moved = crashed.lookup(to, b"file").await.is_ok();
        let has_joined = crashed.inode(ino).await.unwrap().project == project;
        assert_eq!(has_joined, has_moved, "version {version}");
    }
}

#[tokio::test]
async fn a_crashed_restore_leaves_no_foreign_project() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let root = fs.root();
    let quiet = &mut |_: &str, _, _| {};
    let top = nodes.dir(root, "top").await;
    let moved = nodes.dir(top, "moved").await;
    let removed = nodes.dir(top, "removed").await;
    let ino = file(&fs, 0, moved, "file").await.unwrap();
    fs.memory().take_snapshot(Title::default());

    let rename = fs.rename(&ROOT, top, b"moved", root, b"moved", RenameFlags::Replace);
    rename.await.unwrap();
    fs.rmdir(&ROOT, top, b"removed").await.unwrap();
    let project = nodes.project(top).await;
    fs.memory().take_snapshot(Title::default());

    let snapshots = fs.disk().snapshots();
    let means = Means {
        keeps_present: true,
        ..Means::default()
    };
    let scope = Default::default();
    let plan = fs.plan_restore((&snapshots.all[0], &snapshots.all[1]), &scope, means, quiet);
    let plan = plan.await.unwrap();
    let scene = Scene {
        fs: Fs::clone(&fs),
        expected: BTreeMap::new(),
    };
    let before = scene.record();
    let restored = fs.restore(&plan, &|| true, quiet).await.unwrap();
    assert_eq!(restored.failures, []);
    nodes.require_exact("after the restore").await;
    assert_eq!(nodes.truth().await[&Who::Project(project)].files, 4);

    let graph = Graph::new(&fs.memory().recorded());
    for last in 0..graph.versions.len() {
        let crashed = scene.crashed(&before, &graph, &graph.closure(0..=last)).fs;
        crashed.mark_projects(quiet).await.unwrap();
        let is_inside = async |ino| crashed.inode(ino).await.unwrap().project == project;

        let has_moved = crashed.lookup(top, b"moved").await.is_ok();
        assert_eq!(is_inside(moved).await, has_moved, "version {last}");
        assert_eq!(is_inside(ino).await, has_moved, "version {last}");
        if crashed.lookup(top, b"removed").await.is_ok() {
            assert!(is_inside(removed).await, "version {last}");
        }
    }
}

/// A crash could otherwise undo the move, and keep the marks below the directory.
#[tokio::test]
async fn a_marking_follows_only_durable_moves() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let top = nodes.dir(fs.root(), "top").await;
    let moved = nodes.dir(fs.root(), "moved").await;
    file(&fs, 0, moved, "file").await.unwrap();
    fs.rename(
        &ROOT,
        fs.root(),
        b"moved",
        top,
        b"moved",
        RenameFlags::Replace,
    )
    .await
    .unwrap();
    fs.add_project(top, fs.memory()).await.unwrap();

    let disk = CutOff::new(fs.memory().clone());
    let mut is_durable = false;
    let mut note = |_: &str, seen, _| {
        if seen == 1 {
            let target = sld::FlushTarget::Block(moved.block());
            is_durable |= disk.flushed.lock().contains(&target);
        }
    };
    fs.on(disk.clone()).mark_projects(&mut note).await.unwrap();
    assert!(is_durable);
}

#[tokio::test]
async fn a_full_quota_leaves_reserved_space_writable() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let ino = file(&fs, 1, fs.root(), "image").await.unwrap();
    nodes.limit(Who::User(1), Some(201), None).await;
    let size = 200 * BLOCK_SIZE as u64;
    fs.allocate(ino, Allocate::Reserve, 0, size, false)
        .await
        .unwrap();

    for offset in (0..size).step_by(2 * BLOCK_SIZE) {
        let payload = Payload::new(0, &[1; BLOCK_SIZE]);
        let written = fs.write(ino, At::Offset(offset), payload, false).await;
        assert_eq!(written, Ok(offset));
    }
    assert_eq!(append(&fs, ino, 1).await, Err(FsError::OverQuota));
    assert_eq!(nodes.truth().await[&Who::User(1)].blocks, 201);
    nodes.require_exact("at the limit").await;
}

/// The first holes that the inode cannot list cost more blocks than they free.
#[tokio::test]
async fn an_exceeded_quota_allows_punches() {
    let nodes = Nodes::new(2, 2048).await;
    let fs = nodes.get(0);
    let image = file(&fs, 1, fs.root(), "image").await.unwrap();
    append(&fs, image, 1000).await.unwrap();
    nodes.limit(Who::User(1), Some(10), None).await;

    let block = BLOCK_SIZE as u64;
    for hole in 0..500 {
        let fs = nodes.get(hole % 2);
        let punched = fs.allocate(image, Allocate::Punch, 2 * hole as u64 * block, block, true);
        assert_eq!(punched.await, Ok(()), "hole {hole}");
    }
    nodes.require_exact("punched").await;
}

/// The target has only single free blocks, so the file's runs no longer fit into its inode.
#[tokio::test]
async fn a_compaction_passes_a_full_quota() {
    let nodes = Nodes::on_mirrors(2, &[1024, 1024]).await;
    let [fs, compacting] = [0, 1].map(|node| nodes.get(node));
    let (mut compaction, target) = into_last_mirror(&fs);
    let mut taken = Vec::new();
    while let Some(block) = fs.disk().alloc_within(target, 1..=1).await.unwrap() {
        taken.push(block);
    }

    let image = file(&fs, 1, fs.root(), "image").await.unwrap();
    let block = BLOCK_SIZE as u64;
    let write = async |run: u64| {
        let bytes = Payload::new(0, &[7; 3 * BLOCK_SIZE]);
        let written = fs.write(image, At::Offset(4 * run * block), bytes, false);
        written.await.map(drop)
    };
    for run in 0..100 {
        write(run).await.unwrap();
    }
    let before = fs.inode(image).await.unwrap().blocks;
    nodes.limit(Who::User(1), Some(before + 1), None).await;
    assert_eq!(append(&fs, image, 1).await, Err(FsError::OverQuota));

    for hole in taken.iter().step_by(2) {
        fs.disk().unalloc(*hole);
    }
    move_blocks(&compacting, &mut compaction, image, 0..400).await;
    assert_eq!(compaction.achieved().copied, 300);
    assert!(fs.inode(image).await.unwrap().blocks > before);
    nodes.require_exact("compacted").await;

    assert_eq!(write(50).await, Ok(()));
    fs.truncate(image, 200 * block).await.unwrap();
    assert_eq!(append(&fs, image, 1).await, Ok(()));
    nodes.require_exact("shortened").await;
}

/// A name has two entries during such a rename, which can split a leaf of the directory.
#[tokio::test]
async fn an_exceeded_quota_allows_replacing_renames() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let limited = nodes.dir(fs.root(), "limited").await;
    let name = |number: usize| format!("{number:0200}");
    let mut dirs = Vec::new();
    for count in 2..24 {
        let dir = nodes.dir(limited, &count.to_string()).await;
        for number in 0..count {
            file(&fs, 1, dir, &name(number)).await.unwrap();
        }
        dirs.push(dir);
    }
    file(&fs, 1, fs.root(), &name(0)).await.unwrap();
    let project = nodes.project(limited).await;
    nodes.limit(Who::Project(project), Some(10), None).await;

    let replace = async |from, to| {
        let old = name(0);
        let new = name(1);
        let flags = RenameFlags::Replace;
        fs.rename(&ROOT, from, old.as_bytes(), to, new.as_bytes(), flags)
            .await
    };
    let from_outside = fs.lookup(fs.root(), name(0).as_bytes()).await.unwrap();
    append(&fs, from_outside.ino, 20).await.unwrap();
    assert_eq!(replace(fs.root(), dirs[0]).await, Err(FsError::OverQuota));

    for dir in dirs {
        assert_eq!(replace(dir, dir).await, Ok(()));
    }
    nodes.require_exact("replaced").await;
}

#[tokio::test]
async fn a_marking_takes_no_space() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let dir = nodes.dir(nodes.get(0).root(), "dir").await;
    for name in 0..50 {
        file(&fs, 1, dir, &name.to_string()).await.unwrap();
    }

    fs.memory().take_snapshot(Title::default());
    let before = fs.disk().usage().await.unwrap().free;
    let id = nodes.project(dir).await;
    assert_eq!(nodes.truth().await[&Who::Project(id)].files, 51);

    fs.dissolve_project(id, fs.memory())
        .await
        .and(fs.mark_projects(&mut |_, _, _| {}).await)
        .unwrap();
    assert_eq!(fs.disk().usage().await.unwrap().free, before);
    assert_eq!(fs.report().await.issues, []);
}

/// The count adds the changes after its snapshot point, so it must not find them in its snapshot
/// too.
#[tokio::test]
async fn a_count_sees_the_old_projects() {
    let nodes = Nodes::new(1, 1024).await;
    let fs = nodes.get(0);
    let dir = nodes.dir(nodes.get(0).root(), "dir").await;
    file(&fs, 1, dir, "file").await.unwrap();
    fs.memory().take_snapshot(Title {
        origin: Origin::Count(nodes.lives()[0]),
        ..Title::default()
    });
    nodes.project(dir).await;
    fs.count(
        &fs.disk().snapshots().all[0],
        &[],
        &|_| false,
        &mut |_, _, _| {},
    )
    .await
    .unwrap();
    nodes.require_exact("marked during the count").await;
}

/// Grants the tenancy as the cluster would if all other nodes were down.
fn grant(fs: &Fs, project: u32, access: Access) {
    let node = fs.disk().life().0;
    let user = String::from("pod");
    let tenancy = Tenancy {
        node,
        dir: 0,
        user,
        access,
        standing: TenancyStanding::Held,
        term: Term::default(),
    };
    fs.memory()
        .change_snapshots(|all| all.tenancies.grant(project, tenancy));
}

struct Program(Ino);

impl crate::Author for Program {
    fn object(&self) -> sld::ObjectId {
        self.0.object()
    }

    fn may_commit(&self) -> bool {
        true
    }

    fn replaces(&self, _ino: Ino, _generation: u64) {}

    fn committed(&self, _objects: &[sld::ObjectId], _mark: sld::CommitMark) {}
}

/// With a snapshot, the commits take another way.
#[tokio::test(start_paused = true)]
async fn a_lost_tenancy_refuses_each_change() {
    for has_snapshot in [false, true] {
        let nodes = Nodes::new(2, 2048).await;
        let fs = nodes.get(0);
        let root = nodes.get(0).root();
        let dir = nodes.dir(root, "volume").await;
        let project = nodes.project(dir).await;
        let inside = file(&fs, 0, dir, "f").await.unwrap();
        let outside = file(&fs, 0, root, "f").await.unwrap();
        append(&fs, inside, 3).await.unwrap();
        has_snapshot.then(|| fs.memory().take_snapshot(Title::default()));
        for node in [0, 1] {
            grant(&nodes.get(node), project, Access::Exclusive);
        }

        let program = |node: usize, ino| {
            let fs = nodes.get(node).for_call(None);
            fs.act_for(Program(ino), None).map(|()| fs).unwrap()
        };
        let empty = SetAttributes {
            size: Some(0),
            ..SetAttributes::default()
        };
        let results = [
            append(&program(0, inside), inside, 1).await,
            program(0, inside)
                .write(inside, At::Offset(0), Payload::new(0, b"x"), false)
                .await
                .map(drop),
            program(0, inside)
                .set_attributes(&ROOT, inside, empty)
                .await
                .map(drop),
            file(&program(0, dir), 0, dir, "new").await.map(drop),
            program(0, dir).unlink(&ROOT, dir, b"f").await,
            program(0, root)
                .rename(&ROOT, root, b"f", dir, b"g", RenameFlags::default())
                .await
                .map(drop),
            append(&fs.for_restore(), inside, 1).await,
        ];

        assert_eq!(results, [const { Err(FsError::Refused) }; 7]);
        append(&program(0, outside), outside, 1).await.unwrap();
        append(&program(1, inside), inside, 1).await.unwrap();
        nodes.require_exact("fenced").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_project_looks_up_no_other() {
    let nodes = Nodes::new(1, 2048).await;
    let fs = nodes.get(0);
    for number in 0..150 {
        nodes
            .project(nodes.dir(fs.root(), &number.to_string()).await)
            .await;
    }
    let dir = nodes.dir(fs.root(), "last").await;
    let before = fs.memory().reads();
    assert_eq!(nodes.project(dir).await, 151);
    let reads = fs.memory().reads() - before;
    assert!(reads < 100, "{reads} reads");
}

#[tokio::test(start_paused = true)]
async fn projects_nest_at_most_31_deep() {
    let nodes = Nodes::new(1, 2048).await;
    let fs = nodes.get(0);
    let above = nodes.dir(fs.root(), "above").await;
    let mut dir = above;
    for _ in 0..31 {
        dir = nodes.dir(dir, "inner").await;
        nodes.project(dir).await;
    }

    for dir in [above, nodes.dir(dir, "below").await] {
        assert!(matches!(
            fs.add_project(dir, fs.memory()).await,
            Err(FsError::Invalid(_))
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn no_quota_splits_a_tenancy() {
    let nodes = Nodes::new(1, 2048).await;
    let fs = nodes.get(0);
    let is_invalid = |error| matches!(error, FsError::Invalid(_));
    let outer = nodes.dir(fs.root(), "outer").await;
    let inner = nodes.dir(outer, "inner").await;
    let plain = nodes.dir(inner, "plain").await;
    nodes.project(outer).await;

    let project = nodes.project(inner).await;
    for dir in [fs.root(), outer, plain] {
        assert!(fs.project_for_tenant(dir).await.is_err_and(is_invalid));
    }
    assert_eq!(fs.project_for_tenant(inner).await, Ok(project));

    grant(&fs, project, Access::Shared);
    assert!(
        fs.add_project(plain, fs.memory())
            .await
            .is_err_and(is_invalid)
            && fs
                .dissolve_project(project, fs.memory())
                .await
                .is_err_and(is_invalid)
    );
}

#[tokio::test(start_paused = true)]
async fn only_exclusive_tenants_get_dead_shares() {
    for (access, reaches_limit) in [(Access::Shared, false), (Access::Exclusive, true)] {
        let nodes = Nodes::new(2, 2048).await;
        let dir = nodes.dir(nodes.get(0).root(), "volume").await;
        let project = nodes.project(dir).await;
        nodes.limit(Who::Project(project), Some(200), None).await;

        let ino = file(&nodes.get(0), 0, dir, "f").await.unwrap();
        nodes.get(0).tend_shares(false).await.unwrap();
        for node in [0, 1] {
            nodes.crash(node);
        }

        grant(&nodes.get(1), project, access);
        assert_eq!(fill(&nodes.get(1), ino).await, Err(FsError::OverQuota));
        assert_eq!(
            nodes.truth().await[&Who::Project(project)].blocks == 200,
            reaches_limit
        );
        nodes.count(async {}).await;
        nodes.require_exact("counted").await;
    }
}

#[tokio::test(start_paused = true)]
async fn accounts_go_with_their_last_snapshot() {
    let nodes = Nodes::new(1, 2048).await;
    let fs = nodes.get(0);
    let root = nodes.get(0).root();
    let add = async |name| nodes.project(nodes.dir(root, name).await).await;
    let left = async || {
        fs.recall_shares().await.unwrap();
        fs.forget_projects(&fs.dead_projects().await.unwrap())
            .await
            .unwrap();
        let all = fs.accounts().await.unwrap().into_iter();
        Vec::from_iter(all.filter_map(|(who, _)| {
            if let Who::Project(id @ 1..) = who {
                Some(id)
            } else {
                None
            }
        }))
    };

    let live = add("live").await;
    let seen = add("seen").await;
    let snapshot_point = fs.memory().take_snapshot(Title::default());
    let (_, dissolved, last) = (add("gone").await, add("dissolved").await, add("last").await);
    fs.dissolve_project(dissolved, fs.memory()).await.unwrap();
    fs.mark_projects(&mut |_, _, _| {}).await.unwrap();
    for name in ["seen", "gone", "last"] {
        fs.rmdir(&ROOT, root, name.as_bytes()).await.unwrap();
    }

    assert_eq!(left().await, [live, seen, last]);
    nodes.delete(snapshot_point).await;
    assert_eq!(add("new").await, last + 1);
    assert_eq!(left().await, [live, last + 1]);
    nodes.require_exact("forgotten").await;
}
