//! Pulsar under a real systemd, which the scripts start in namespaces of their own.

use harness::cluster::{base, pulsar, run};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const SYSTEMD: &str = "/usr/lib/systemd/systemd";

fn script(name: &str, needs: &[&str]) {
    if let Some(path) = needs.iter().find(|path| !Path::new(path).exists() && std::env::var_os("PULSAR_TEST_ALL").is_none()) {
        return println!("not run, {path} is not installed");
    }
    let dir = tempfile::tempdir_in(base()).expect("a directory");
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clusters").join(name));
    script.arg(pulsar()).current_dir(dir.path());
    let output = run(script, Duration::from_secs(400)).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
}

#[test]
#[ignore = "long: needs systemd; alone, because its private namespace keeps all mounts alive"]
fn programs_outlive_what_systemd_does() {
    script("long_systemd.sh", &[SYSTEMD]);
}

#[test]
#[ignore = "long: needs systemd and PostgreSQL; alone, because its private namespace keeps all mounts alive"]
fn a_unit_outlives_its_machines() {
    script("long_machines.sh", &[SYSTEMD, "/usr/bin/pg_createcluster"]);
}
