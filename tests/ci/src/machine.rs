//! Finds out whether this machine has all that the checks need.

use crate::steps::Plan;
use harness::sys::is_installed;
use std::path::Path;

/// The programs that tests of real clusters call, beside those of the scripts in `tests/programs`.
const PROGRAMS: [&str; 11] = [
    "cc", "curl", "dpkg-deb", "getfattr", "git", "ip", "mount", "nft", "setfacl", "sqlite3", "tc",
];

/// Fails if the plan has real clusters, and this machine lacks something for them.
pub(crate) fn check(plan: &Plan) -> Result<(), String> {
    let mut missing = Vec::new();
    if !nix::unistd::Uid::effective().is_root() {
        missing.push("root privileges");
    }
    if !Path::new("/dev/fuse").exists() {
        missing.push("/dev/fuse (modprobe fuse)");
    }

    missing.extend(
        PROGRAMS
            .into_iter()
            .filter(|program| !is_installed(program)),
    );
    if missing.is_empty() || !plan.has_clusters() {
        return Ok(());
    }

    Err(format!(
        "the tests of real clusters lack {}; on Debian, './ci' installs the programs",
        missing.join(", ")
    ))
}
