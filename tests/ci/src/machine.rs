//! Finds out whether this machine has all that the checks need.

use crate::steps::{Depth, Plan};
use harness::sys::is_installed;
use std::path::{Path, PathBuf};

/// The programs that tests of real clusters call, beside those of the scripts in `tests/programs`.
const PROGRAMS: [&str; 11] = ["cc", "curl", "dpkg-deb", "getfattr", "git", "ip", "mount", "nft", "setfacl", "sqlite3", "tc"];

/// Fails if the plan has real clusters, and this machine lacks something for them.
pub(crate) fn check(plan: &Plan) -> Result<(), String> {
    let mut missing = Vec::new();
    if !nix::unistd::Uid::effective().is_root() {
        missing.push("root privileges");
    }
    if !Path::new("/dev/fuse").exists() {
        missing.push("/dev/fuse (modprobe fuse)");
    }
    missing.extend(PROGRAMS.into_iter().filter(|program| !is_installed(program)));
    if missing.is_empty() || !plan.has_clusters() {
        return Ok(());
    }
    Err(format!("the tests of real clusters lack {}; on Debian, './ci' installs the programs", missing.join(", ")))
}

/// Lists what is skipped: scripts whose programs are not installed, and checks that the machine's settings forbid.
pub(crate) fn left_out(plan: &Plan) -> Vec<String> {
    if !plan.has_clusters() || plan.depth == Depth::Quick || !plan.only.is_empty() {
        return Vec::new();
    }
    let mut scripts: Vec<PathBuf> =
        std::fs::read_dir(plan.root.join("tests/programs")).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    scripts.sort();
    let lacks = |script: &PathBuf| {
        let text = std::fs::read_to_string(script).ok()?;
        let is_planned = plan.depth == Depth::Long || !text.contains("\n# only in 'ci long'");
        let needs = text.lines().find_map(|line| line.strip_prefix("# needs: ")).filter(|_| is_planned)?;
        let lacking: Vec<&str> = needs.split_whitespace().filter(|program| !is_installed(program)).collect();
        let name = script.file_name()?.to_string_lossy().into_owned();
        (!lacking.is_empty()).then(|| format!("{name} ({} is not installed)", lacking.join(", ")))
    };
    let protections = harness::sys::protections();
    let users = format!("the oracle as non-root users ({} is not 0)", protections.join(", "));
    let deny = (!is_installed("cargo-deny")).then(|| "cargo deny ('./ci long' installs it)".into());
    let syncfs =
        (!harness::sys::passes_syncfs()).then(|| "the reports of syncfs (they need Linux 6.18, outside containers)".into());
    let criu = (!is_installed("criu")).then(|| "checkpoints (criu is not installed, and tests/fetch.sh could not get it)".into());
    scripts
        .iter()
        .filter_map(lacks)
        .chain(criu)
        .chain((!protections.is_empty()).then_some(users))
        .chain(deny)
        .chain(syncfs)
        .collect()
}
