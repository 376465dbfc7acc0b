//! The unit under a real systemd, which `long_systemd.sh` starts in namespaces of its own.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tests::cluster::{pulsar, run};

#[test]
#[ignore = "long: needs systemd; alone, because its namespace keeps all mounts alive"]
fn programs_outlive_what_systemd_does() {
    if !Path::new("/usr/lib/systemd/systemd").exists() && std::env::var_os("PULSAR_TEST_ALL").is_none() {
        return println!("not run, systemd is not installed");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clusters/long_systemd.sh"));
    script.arg(pulsar()).current_dir(dir.path());
    let output = run(script, Duration::from_secs(400)).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
}
