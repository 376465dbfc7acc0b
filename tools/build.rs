//! Tells the program the commit from which it is built. No other crate depends on this one, so a
//! new commit rebuilds no other.

use std::path::Path;
use std::process::Command;

/// The output of a git command, if this tree is a repository of its own and git is installed.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .arg("--git-dir=../.git")
        .args(args)
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn main() {
    println!("cargo::rerun-if-env-changed=PULSAR_COMMIT");
    // Cargo would rebuild the crate each time for a file that does not exist.
    let moved_by_commits =
        ["HEAD", "logs/HEAD"].map(|file| git(&["rev-parse", "--git-path", file]));
    for file in moved_by_commits
        .into_iter()
        .flatten()
        .filter(|file| Path::new(file).exists())
    {
        println!("cargo::rerun-if-changed={file}");
    }

    let commit = std::env::var("PULSAR_COMMIT")
        .ok()
        .or_else(|| git(&["rev-parse", "--short=7", "HEAD"]));
    println!(
        "cargo::rustc-env=PULSAR_COMMIT={}",
        commit.as_deref().unwrap_or("unknown")
    );
}
