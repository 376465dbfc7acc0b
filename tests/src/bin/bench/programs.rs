//! The jobs that run real programs.

use crate::jobs::{Figure, Suite, Unit, Work, seconds_since};
use cluster::prng::Prng;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use tests::cluster::clock;
use tests::sys::is_installed;

pub(crate) const SUITES: &[Suite] = &[Suite { name: "source tree", run: source_tree }, Suite { name: "sqlite", run: sqlite }];

const FILES: u64 = 2000;
const FILES_PER_DIR: u64 = 12;
const COMMITS: u64 = 500;

/// An archive of a synthetic source tree, the same on each run.
pub(crate) struct SourceTree {
    dir: tempfile::TempDir,
}

impl SourceTree {
    pub(crate) fn new() -> Result<SourceTree, String> {
        let make = || -> io::Result<SourceTree> {
            let dir = tempfile::tempdir()?;
            let mut prng = Prng::new(1);
            for i in 0..FILES {
                let place = i / FILES_PER_DIR;
                let sub = dir.path().join(format!("src/part{}/module{place}", place / 8));
                fs::create_dir_all(&sub)?;
                // Most files are small, and a few are large.
                let most = 8 << prng.below(8);
                let lines = 4 + prng.below(most);
                let mut text = String::new();
                for _ in 0..lines {
                    text.push_str(&format!("let value_{:x} = {};\n", prng.below(4096), prng.below(1_000_000)));
                }
                fs::write(sub.join(format!("file{i}.rs")), text)?;
            }
            run(dir.path(), "tar", &["cf", "tree.tar", "src"])?;
            fs::remove_dir_all(dir.path().join("src"))?;
            Ok(SourceTree { dir })
        };
        make().map_err(|e| format!("cannot make a source tree for the tests: {e}"))
    }
}

/// Runs a program, and returns how many seconds it took.
fn run(dir: &Path, program: &str, args: &[&str]) -> io::Result<f64> {
    let begun = clock();
    let output = Command::new(program)
        .args(args)
        .current_dir(dir)
        .envs([("HOME", "/nonexistent"), ("GIT_CONFIG_NOSYSTEM", "1"), ("LC_ALL", "C")])
        .stdin(Stdio::null())
        .output()
        .map_err(|e| io::Error::new(e.kind(), format!("cannot run {program}: {e}")))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program} failed: {}", text.trim())));
    }
    Ok(seconds_since(begun))
}

fn source_tree(work: &Work) -> io::Result<Vec<Figure>> {
    let archive = work.tree.dir.path().join("tree.tar");
    let archive = archive.to_str().unwrap_or_default();
    let unit = Unit::Seconds;
    let mut figures = Vec::new();
    let mut timed = |job, program: &str, args: &[&str]| -> io::Result<()> {
        figures.push(Figure { job, value: run(&work.dir, program, args)?, unit });
        Ok(())
    };
    timed("tar x", "tar", &["xf", archive])?;
    timed("cp -r", "cp", &["-r", "src", "copy"])?;
    timed("grep -r", "grep", &["-r", "-c", "value_", "copy"])?;
    if is_installed("git") {
        run(&work.dir, "git", &["init", "-q"])?;
        timed("git add", "git", &["-c", "gc.auto=0", "add", "-A", "src"])?;
        let identity = ["-c", "user.name=bench", "-c", "user.email=bench@localhost", "-c", "gc.auto=0"];
        timed("git commit", "git", &[&identity[..], &["commit", "-q", "-m", "all"]].concat())?;
        timed("git status", "git", &["status", "--porcelain", "src"])?;
    } else {
        eprintln!("no jobs with git, because it is not installed");
    }
    timed("rm -r", "rm", &["-r", "copy"])?;
    Ok(figures)
}

fn sqlite(work: &Work) -> io::Result<Vec<Figure>> {
    if !is_installed("sqlite3") {
        eprintln!("no job with sqlite3, because it is not installed");
        return Ok(Vec::new());
    }
    let mut child = Command::new("sqlite3").arg(work.dir.join("base")).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let begun = clock();
    if let Some(mut input) = child.stdin.take() {
        writeln!(input, "create table t(id integer primary key, text text);")?;
        for i in 0..COMMITS {
            writeln!(input, "insert into t(text) values('row {i} of a table with rather short rows');")?;
        }
    }
    if !child.wait()?.success() {
        return Err(io::Error::other("sqlite3 failed"));
    }
    Ok(vec![Figure { job: "sqlite: commit", value: COMMITS as f64 / seconds_since(begun), unit: Unit::PerSecond }])
}
