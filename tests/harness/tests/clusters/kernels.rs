//! Trials that run on this machine's kernel, and on Linux 6.1 in a virtual machine.

use harness::cluster::{base, pulsar, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../kernel")
        .join(name)
}

fn succeeds(mut command: Command, limit: Duration) {
    let dir = tempfile::tempdir_in(base()).expect("a directory");
    command
        .arg(script("restart.sh"))
        .arg(pulsar())
        .current_dir(dir.path());
    let output = run(command, limit).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn restarts_pass_waiting_locks_on() {
    succeeds(Command::new("bash"), Duration::from_secs(300));
}

#[test]
#[ignore = "long: needs QEMU and an old kernel; alone, because it emulates two processors"]
fn an_old_kernel_keeps_open_files() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/old-kernel.deb");
    if !package.exists() && std::env::var_os("PULSAR_TEST_ALL").is_none() {
        return harness::skip(
            "the old kernel is missing; 'tests/fetch.sh old-kernel target/tools' gets it",
        );
    }
    let mut machine = Command::new(script("machine.sh"));
    machine.arg(package).env("NO_KVM", "1").env("LIMIT", "900");
    succeeds(machine, Duration::from_secs(1200));
}
