//! Mounts each state that a crash can leave of a successor and its original, and checks the limits.

use super::table::{EDGES_MAX, HOPS_MAX, IDLE_PROGRAMS_MAX, SWEEP_INTERVAL_MIN};
use super::*;
use crate::testing::crash::Graph;
use crate::testing::fixture::fixture;
use crate::{Caller, NewNode, RenameFlags};
use cluster::MirrorId;
use sld::CommitMark;

const MIRRORS: [u32; 2] = [512, 512];
const PROGRAM: ProgramId = ProgramId(1);
const SETUP: &str = "mkdir ./a; mkdir ./b; mkdir ./c; mkdir b/dir; touch a/tmp; touch a/spare; \
                     touch b/old; touch b/tmp; touch c/old; touch c/tmp";

async fn place<'a>(fs: &FileSystem, path: &'a str) -> (Ino, &'a [u8]) {
    let (dir, name) = path.split_once('/').unwrap();
    let dir = match dir {
        "." => fs.root(),
        _ => fs.lookup(fs.root(), dir.as_bytes()).await.unwrap().ino,
    };
    (dir, name.as_bytes())
}

async fn find(fs: &FileSystem, path: &str) -> Option<Ino> {
    let (dir, name) = place(fs, path).await;
    fs.lookup(dir, name).await.ok().map(|found| found.ino)
}

/// Runs commands like those of a shell. Another program runs those that begin with `other`.
async fn run(fs: &FileSystem, script: &str) {
    let caller = Caller::default();
    for command in script.split("; ") {
        let (program, command) = match command.strip_prefix("other ") {
            Some(command) => (ProgramId(2), command),
            None => (PROGRAM, command),
        };
        let fs = fs.for_call(None);
        fs.call().unwrap().set_program(program);

        let words = Vec::from_iter(command.split(' '));
        let (dir, name) = place(&fs, words[1]).await;
        let (to, new) = place(&fs, words[words.len() - 1]).await;
        let make = |node| fs.make(&caller, dir, name, node, 0o755);
        let rename = |flags| fs.rename(&caller, dir, name, to, new, flags);
        let done = match words[0] {
            "mkdir" => make(NewNode::Directory).await.map(drop),
            "touch" => make(NewNode::File).await.map(drop),
            "mv" => rename(RenameFlags::Replace).await,
            "exchange" => rename(RenameFlags::Exchange).await,
            "rm" => fs.unlink(&caller, dir, name).await,
            "rmdir" => fs.rmdir(&caller, dir, name).await,
            "ln" => {
                let file = find(&fs, words[1]).await.unwrap();
                fs.link(file, to, new).await.map(drop)
            }
            other => panic!("no command {other}"),
        };
        done.unwrap();
    }
}

/// Whether a crash can keep the script's last command, and undo what it has done to this path.
async fn can_overtake(script: &str, path: &str) -> bool {
    let f = fixture(&MIRRORS).await;
    run(&f.fs, SETUP).await;
    let base = f.disk.image();
    let last_path = script.rsplit(' ').next().unwrap();

    f.disk.record();
    run(&f.fs, script).await;
    let operations = f.disk.recorded();
    let graph = Graph::new(&operations);
    let is_of_last = |at: &usize| graph.versions[*at].operation == operations.len() - 1;

    for durable in graph.all_closed(10_000).unwrap() {
        let crashed = f.reopen(&MIRRORS, graph.image(&base, &durable)).await;
        let has_kept = async |path| find(&crashed.fs, path).await == find(&f.fs, path).await;
        if durable.iter().any(is_of_last) && has_kept(last_path).await && !has_kept(path).await {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn no_original_goes_before_its_successor() {
    let successors = ["mv a/tmp a/new", "mv c/tmp a/new", "ln a/tmp a/new"];
    let removals = [
        "rm b/old",
        "rmdir b/dir",
        "mv b/tmp b/old",
        "exchange b/tmp b/old",
        "rm c/old; rm b/old",
        "mv a/spare c/old; rm b/old",
        "touch b/young; other mv b/young b/old; rm b/old",
    ];
    for successor in successors {
        for removal in removals {
            let script = format!("{successor}; {removal}");
            assert!(!can_overtake(&script, "a/new").await, "{script}");
        }
    }

    let young = "mv c/tmp c/new; touch b/young; mv a/tmp a/new; rm b/young";
    assert!(!can_overtake(young, "a/new").await);
}

#[tokio::test]
async fn no_pack_goes_before_its_old_index() {
    let scripts = [
        "mv c/tmp c/new; rm c/old; rm b/old",
        "mv a/tmp a/new; rm a/spare; rm b/tmp; rm c/tmp; rm c/old; rm b/old",
    ];
    for script in scripts {
        assert!(!can_overtake(script, "c/old").await, "{script}");
    }
}

#[test]
fn each_rename_follows_earlier_links() {
    planted::require_found(&[Bug::MoveIgnoresLinks], async || {
        let script = "ln a/tmp a/new; mv c/tmp c/old; mv b/tmp b/new";
        assert!(!can_overtake(script, "a/new").await);
    });
}

#[tokio::test]
async fn unrelated_changes_keep_no_order() {
    let scripts = [
        ("other mv a/tmp a/new; rm b/old", "a/new"),
        ("mv a/spare a/own; other mv a/tmp a/new; rm b/old", "a/new"),
        ("mv a/tmp a/new; mv b/tmp b/new", "a/new"),
        ("mv a/tmp a/new; touch b/journal; rm b/journal", "a/new"),
        ("rm c/old; rm b/old", "c/old"),
        (
            "mv a/tmp a/new; rm b/tmp; rm c/tmp; rm a/spare; rm c/old; rm b/old",
            "c/old",
        ),
    ];
    for (script, path) in scripts {
        assert!(can_overtake(script, path).await, "{script}");
    }
}

fn successor(mirror: u32, index: usize) -> Successor {
    let block = BlockNo::new(MirrorId(mirror), index as u32);
    Successor {
        rank: Rank::of_size(0),
        dir: Ino(block.pack()),
        block,
        mark: CommitMark(index as u64),
    }
}

fn removal(mirror: u32) -> Change {
    Change {
        mirror: MirrorId(mirror),
        reach: Rank::of_size(0),
        original: None,
    }
}

#[test]
fn one_flush_replaces_many_edges() {
    let mut table = Successors::default();
    for index in 0..=EDGES_MAX {
        assert!(!table.order(PROGRAM, &removal(2), |_| false).needs_flush);
        table.add(PROGRAM, successor(1, index), &[]);
    }
    let order = table.order(PROGRAM, &removal(2), |_| false);
    assert!(order.needs_flush);

    // Another thread renames during the flush.
    let later = Successor {
        mark: CommitMark(1000),
        ..successor(1, 0)
    };
    table.add(PROGRAM, later, &[]);
    table.flushed(PROGRAM, &order.awaited);
    let order = table.order(PROGRAM, &removal(2), |_| false);
    assert_eq!(order.awaited[..], [later]);
}

#[test]
fn only_saves_in_alternating_mirrors_need_flushes() {
    for (mirrors, expected) in [(1, 0), (2, 3)] {
        let mut table = Successors::default();
        let mut flushes = 0;
        for index in 0..4 * HOPS_MAX {
            let mirror = index as u32 % mirrors;
            let order = table.order(PROGRAM, &removal(mirror), |_| false);
            if order.needs_flush {
                table.flushed(PROGRAM, &order.awaited);
                flushes += 1;
            }
            table.add(PROGRAM, successor(mirror, index), &order.awaited);
        }
        assert_eq!((flushes, table.count()), (expected, 1));
    }
}

#[test]
fn ended_programs_leave_the_table() {
    let mut table = Successors::default();
    for index in 0..10 * SWEEP_INTERVAL_MIN {
        table.add(ProgramId(index as u64), successor(1, index), &[]);
        table.sweep(|successor| successor.mark > CommitMark(0));
        assert!((1..=SWEEP_INTERVAL_MIN).contains(&table.count()));
        assert!(table.programs() <= IDLE_PROGRAMS_MAX + SWEEP_INTERVAL_MIN);
    }
}
