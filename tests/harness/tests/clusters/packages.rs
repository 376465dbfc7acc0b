//! The packages, used outside the checkout as the manual says.

use harness::cluster::{base, pulsar, run, sh};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(1800);

/// The path of a file in the repository.
pub(crate) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Runs a script that builds something, and returns the path that it prints.
pub(crate) fn built(script: &str, args: &[&str]) -> PathBuf {
    let output = Command::new(source(script)).args(args).output().expect("a shell");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().into()
}

/// Runs a script in an empty directory.
fn succeeds(mut command: Command) {
    let dir = tempfile::tempdir_in(base()).expect("a directory");
    command.current_dir(dir.path());
    let output = run(command, LIMIT).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
}

pub(crate) fn on_machines(name: &str, files: &[impl AsRef<OsStr>]) {
    let mut script = Command::new(source("tests/harness/tests/clusters").join(name));
    script.args(files);
    succeeds(script);
}

/// Packs the program under test, and installs it on booted machines. With `earlier`, they begin with that file.
pub(crate) fn install_package(format: &str, earlier: Option<PathBuf>) {
    let dir = tempfile::tempdir_in(base()).expect("a directory");
    let build = source(&format!("packaging/{format}/build"));
    let package = sh(dir.path(), &format!("DPKG_DEB_COMPRESSOR_TYPE=none '{}' '{}' .", build.display(), pulsar().display()));
    on_machines("long_packages.sh", &Vec::from_iter([package.trim().into()].into_iter().chain(earlier)));
}

#[test]
#[ignore = "long: needs systemd and rpm"]
fn the_rpm_serves_a_cluster() {
    install_package("rpm", None);
}
