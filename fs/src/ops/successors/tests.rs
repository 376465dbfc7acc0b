//! Mounts each state that a crash can leave of a successor and its original, and checks the limits.

use super::table::{
    EDGES_MAX, HOPS_MAX, IDLE_PROGRAMS_MAX, ORDERED_MOVES, PROXY_EDGES_MIN, SWEEP_INTERVAL_MIN,
};
use super::*;
use crate::ops::data::{Allocate, At, Payload};
use crate::testing::crash::Graph;
use crate::testing::fixture::{CutOff, fixture};
use crate::{Caller, NewNode, RenameFlags};
use cluster::MirrorId;
use sld::CommitMark;

const MIRRORS: [u32; 2] = [512, 512];
const PROGRAM: ProgramId = ProgramId(1);
const SETUP: &str = "mkdir ./a; mkdir ./b; mkdir ./c; mkdir b/dir; touch a/tmp; touch a/spare; \
                     touch b/old; touch b/tmp; touch c/old; touch c/tmp; touch b/log; \
                     append b/log; append b/log; touch b/note; scribble b/note";
const BLOCK: u64 = 4096;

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
        let file = find(&fs, words[1]).await;
        let write = |bytes| {
            let data = Payload::new(0, &vec![1; bytes]);
            fs.write(file.unwrap(), At::End, data, false)
        };
        let allocate = |what, len| fs.allocate(file.unwrap(), what, 0, len, true);
        let done = match words[0] {
            "mkdir" => make(NewNode::Directory).await.map(drop),
            "touch" => make(NewNode::File).await.map(drop),
            "mv" => rename(RenameFlags::Replace).await,
            "exchange" => rename(RenameFlags::Exchange).await,
            "rm" => fs.unlink(&caller, dir, name).await,
            "rmdir" => fs.rmdir(&caller, dir, name).await,
            "ln" => fs.link(file.unwrap(), to, new).await.map(drop),
            "scribble" => write(10).await.map(drop),
            "append" => write(BLOCK as usize).await.map(drop),
            "empty" => fs.truncate(file.unwrap(), 0).await.map(drop),
            "shorten" => fs.truncate(file.unwrap(), BLOCK).await.map(drop),
            "clip" => fs.truncate(file.unwrap(), 5).await.map(drop),
            "extend" => fs.truncate(file.unwrap(), 9 * BLOCK).await.map(drop),
            "punch" => allocate(Allocate::Punch, BLOCK).await,
            "prick" => allocate(Allocate::Punch, 5).await,
            "zero" => allocate(Allocate::Zero, BLOCK).await,
            "reserve" => allocate(Allocate::Reserve, 9 * BLOCK).await,
            "fsync" => fs.fsync_directory(file.unwrap()).await,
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

/// The renames spread over many blocks of the directory. An edge from each removal to each of them
/// would double the cost of a removal.
#[tokio::test]
async fn removals_after_many_renames_need_few_edges() {
    const FILES: usize = 200;
    let script = |command: fn(String) -> String| {
        let names = (0..FILES).map(|number| format!("{number:0>200}"));
        Vec::from_iter(names.map(command)).join("; ")
    };
    let f = fixture(&[2048]).await;
    run(&f.fs, &script(|name| format!("touch ./a{name}"))).await;

    f.disk.record();
    run(&f.fs, &script(|name| format!("mv ./a{name} ./b{name}"))).await;
    run(&f.fs, &script(|name| format!("rm ./b{name}"))).await;
    let operations = f.disk.recorded();
    assert_eq!(operations.len(), 2 * FILES);

    let edges_of = |operation: &sld::Operation| {
        let edges = operation.writes[0].after.iter();
        edges
            .filter(|edge| matches!(edge, After::Commit(..)))
            .count()
    };
    let edges = Vec::from_iter(operations[FILES..].iter().map(edges_of));
    assert!(edges[0] >= 16, "{edges:?}");
    assert_eq!(edges[1..], [1; FILES - 1]);

    // Each write of a removal still comes after the commit of each rename, which is the write of
    // the file's inode.
    let graph = Graph::new(&operations);
    let renames = operations[..FILES].iter();
    let writes = Vec::from_iter(renames.flat_map(|operation| &operation.writes));
    let mut commits = Vec::from_iter(0..writes.len());
    commits.retain(|version| writes[*version].object != f.fs.root().object());
    assert!(commits.len() >= FILES);
    for version in writes.len()..graph.versions.len() {
        let before = graph.closure([version]);
        let is_ordered = commits.iter().all(|commit| before.contains(commit));
        assert!(is_ordered, "version {version} can overtake a rename");
    }
}

#[test]
fn a_later_rename_ends_a_proxy() {
    let mut table = Successors::default();
    for index in 10..10 + PROXY_EDGES_MIN {
        table.add(PROGRAM, successor(1, index), &[]);
    }
    let first = table.order(PROGRAM, &removal(1), |_| false).awaited;
    table.offer_proxy(PROGRAM, &first, || Successor {
        dir: Ino(OLD_NAME.dir),
        ..successor(1, 50)
    });
    let edges =
        |table: &mut Successors, change| table.order(PROGRAM, &change, |_| false).awaited.len();
    assert_eq!(edges(&mut table, removal(1)), 1);

    let elsewhere = taking(1, Taken::Name(Parent { dir: 2, ..OLD_NAME }));
    assert_eq!(edges(&mut table, elsewhere), PROXY_EDGES_MIN);
    table.add(PROGRAM, successor(1, 60), &[]);
    assert_eq!(edges(&mut table, removal(1)), PROXY_EDGES_MIN + 1);
}

#[test]
fn no_bytes_go_before_their_successor() {
    planted::require_found(&[Bug::DiscardIgnoresSuccessors], async || {
        let discards = [
            "empty b/log",
            "shorten b/log",
            "punch b/log",
            "clip b/note",
            "zero b/note",
        ];
        for successor in ["mv a/tmp a/new", "ln a/tmp a/new"] {
            for discard in discards {
                let script = format!("{successor}; {discard}");
                assert!(!can_overtake(&script, "a/new").await, "{script}");
            }
        }
    });
}

#[test]
fn no_input_moves_before_its_result() {
    planted::require_found(&[Bug::MoveIgnoresRenames], async || {
        let scripts = [
            "mv a/tmp a/new; mv b/old c/done",
            "mv a/tmp a/new; mv b/dir c/done",
            "mv b/tmp a/new; mv b/old c/done",
            "mv c/tmp c/new; touch b/job; mv a/tmp a/new; mv b/job c/done",
            "ln a/tmp a/new; touch b/young; mv b/young c/done",
        ];
        for script in scripts {
            assert!(!can_overtake(script, "a/new").await, "{script}");
        }
    });
}

/// Whether a script flushes the entries of the directory `a` as those of a successor.
async fn flushes_successor(script: &str) -> bool {
    let f = fixture(&MIRRORS).await;
    run(&f.fs, SETUP).await;
    let disk = CutOff::new(f.disk.clone());
    let fs = f.fs.on(disk.clone());
    run(&fs, script).await;

    let entries = FlushTarget::Block(find(&fs, "./a").await.unwrap().block());
    disk.flushed.lock().contains(&entries)
}

#[tokio::test]
async fn only_discards_in_place_flush_successors() {
    for discard in ["clip b/log", "prick b/log", "zero b/log"] {
        let script = format!("mv a/tmp a/new; {discard}");
        assert!(flushes_successor(&script).await, "{script}");
    }
    for other in ["empty b/log", "punch b/log", "clip b/note", "extend b/log"] {
        let script = format!("mv a/tmp a/new; {other}");
        assert!(!flushes_successor(&script).await, "{script}");
    }
}

#[tokio::test]
async fn a_directory_fsync_flushes_earlier_names() {
    for successor in ["mv a/tmp a/new", "mv c/tmp a/spare", "ln c/tmp a/new"] {
        let script = format!("{successor}; fsync ./b");
        assert!(flushes_successor(&script).await, "{script}");
        assert!(!flushes_successor(&format!("other {script}")).await);
    }
}

#[tokio::test]
async fn no_pack_goes_before_its_old_index() {
    let scripts = [
        "mv c/tmp c/new; rm c/old; rm b/old",
        "mv a/tmp a/new; rm c/old; empty b/log",
        "mv a/tmp a/new; rm a/spare; rm b/tmp; rm c/tmp; empty b/note; rm c/old; rm b/old",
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
        ("mv a/tmp a/new; touch b/young; mv b/young c/new", "a/new"),
        ("other mv a/tmp a/new; empty b/log", "a/new"),
        ("mv a/tmp a/new; empty b/old", "a/new"),
        ("mv a/tmp a/new; extend b/log", "a/new"),
        ("mv a/tmp a/new; reserve b/old", "a/new"),
        (
            "mv a/tmp a/new; touch b/own; scribble b/own; empty b/own",
            "a/new",
        ),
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

const OLD_NAME: Parent = Parent {
    dir: 1,
    hash: 1,
    seq: 1,
};

fn taking(mirror: u32, taken: Taken) -> Change {
    let reach = Rank::of_size(0);
    Change {
        mirror: MirrorId(mirror),
        originals: [Original { taken, reach }].into(),
        follows_links: false,
    }
}

fn removal(mirror: u32) -> Change {
    taking(mirror, Taken::Name(OLD_NAME))
}

#[test]
fn a_long_series_keeps_no_inner_order() {
    const MOVES: usize = 3 * ORDERED_MOVES;
    let mut table = Successors::default();
    let next_move = taking(1, Taken::Place(OLD_NAME));
    table.add(PROGRAM, successor(1, 0), &[]);
    for index in 1..=MOVES {
        let order = table.order(PROGRAM, &next_move, |_| false);
        assert_eq!(order.awaited.len(), index.min(1 + ORDERED_MOVES));
        table.add_move(PROGRAM, successor(1, index), OLD_NAME);
    }

    // After a pause the next move waits for all others, as any other change does.
    let is_last = |one: &Successor| *one == successor(1, MOVES);
    let order = table.order(PROGRAM, &next_move, is_last);
    assert_eq!(order.awaited.len(), MOVES);
}

#[test]
fn other_changes_await_a_whole_series() {
    const MOVES: usize = 3 * ORDERED_MOVES;
    let elsewhere = Parent { dir: 2, ..OLD_NAME };
    for taken in [
        Taken::Name(OLD_NAME),
        Taken::Place(elsewhere),
        Taken::Bytes(None),
    ] {
        let mut table = Successors::default();
        for index in 0..MOVES {
            table.add_move(PROGRAM, successor(1, index), OLD_NAME);
        }
        let order = table.order(PROGRAM, &taking(1, taken), |_| false);
        assert_eq!(order.awaited.len(), MOVES);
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
