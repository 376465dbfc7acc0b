//! Pulsar under a real systemd, which the scripts start in namespaces of their own.

use harness::cluster::{base, pulsar, run};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

pub(crate) const SYSTEMD: &str = "/usr/lib/systemd/systemd";
const POSTGRES: &str = "/usr/bin/pg_createcluster";
const LIMIT: Duration = Duration::from_secs(400);

pub(crate) fn script(name: &str, args: &[&str], needs: &[&str], limit: Duration) {
    script_with(&[], name, args, needs, limit);
}

fn script_with(env: &[(&str, String)], name: &str, args: &[&str], needs: &[&str], limit: Duration) {
    if let Some(path) = needs
        .iter()
        .find(|path| !Path::new(path).exists() && std::env::var_os("PULSAR_TEST_ALL").is_none())
    {
        return harness::skip(&format!("{path} is not installed"));
    }

    let dir = tempfile::tempdir_in(base()).expect("a directory");
    let mut script = Command::new(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/clusters/scripts")
            .join(name),
    );
    script
        .arg(pulsar())
        .args(args)
        .current_dir(dir.path())
        .envs(env.iter().cloned());

    let output = run(script, limit).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
    print!("{}", output.text);
}

/// Runs a script on machines with the programs of a suite of Debian, which `ci long` has fetched.
fn script_on(suite: &str, name: &str, args: &[&str]) {
    let root = env!("CARGO_MANIFEST_DIR");
    let usr = format!("{root}/../../target/tools/debian-{suite}/usr");
    script_with(&[("USR", usr.clone())], name, args, &[&usr], LIMIT * 2);
}

/// The number of faults. The first six have all lengths from 4 to 28 s.
fn rounds() -> u32 {
    harness::size("PULSAR_ROUNDS", 6)
}

/// `ci` can get Docker and Kubernetes only with micromamba.
fn has_engines() -> bool {
    let usual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/engines");
    std::env::var_os("ENGINES").is_some() || usual.exists() || {
        harness::skip(
            "Docker and Kubernetes are missing; with micromamba, 'tests/fetch.sh engines \
             target/tools' gets them",
        );
        false
    }
}

fn drill(faults: &str) {
    let rounds = rounds();
    let needs = [
        SYSTEMD,
        POSTGRES,
        "/usr/sbin/nginx",
        "/usr/bin/sqlite3",
        "/usr/bin/jq",
    ];
    script(
        "long_drills.sh",
        &[faults, &rounds.to_string()],
        &needs,
        LIMIT + Duration::from_secs(150) * rounds,
    );
}

#[test]
#[ignore = "long: needs systemd; alone, because its private namespace keeps all mounts alive"]
fn programs_outlive_what_systemd_does() {
    script("long_systemd.sh", &[], &[SYSTEMD], LIMIT);
}

#[test]
#[ignore = "long: needs systemd and PostgreSQL; alone, because it keeps all processors busy"]
fn a_unit_outlives_its_machines() {
    script("long_machines.sh", &[], &[SYSTEMD, POSTGRES], LIMIT);
}

#[test]
#[ignore = "long: needs systemd"]
fn frozen_units_leave_systemd_alone() {
    script("long_units.sh", &[], &[SYSTEMD], LIMIT * 2);
}

#[test]
#[ignore = "long: needs the systemd of Debian 13"]
fn frozen_units_leave_debian_13_alone() {
    script_on("trixie", "long_units.sh", &[]);
}

#[test]
#[ignore = "long: needs the systemd of Debian's testing suite"]
fn frozen_units_leave_debian_testing_alone() {
    script_on("forky", "long_units.sh", &[]);
}

#[test]
#[ignore = "long: needs the systemd of Debian 13"]
fn debian_13_runs_no_unit_twice() {
    script_on("trixie", "long_twice.sh", &["strays", "own", "client"]);
}

#[test]
#[ignore = "long: needs systemd"]
fn shutdowns_and_removals_end_descriptor_keepers() {
    script("long_keepers.sh", &[], &[SYSTEMD], LIMIT);
}

#[test]
#[ignore = "long: needs systemd"]
fn no_shutdown_strands_a_slow_machine() {
    script("long_shutdowns.sh", &[], &[SYSTEMD], LIMIT * 2);
}

#[test]
#[ignore = "long: needs systemd"]
fn units_restart_after_a_revert() {
    script("long_reverts.sh", &[], &[SYSTEMD], LIMIT);
}

#[test]
#[ignore = "long: needs systemd, logind and Debian's PostgreSQL"]
fn no_slip_runs_a_service_twice() {
    script(
        "long_twice.sh",
        &[],
        &[SYSTEMD, POSTGRES, "/usr/bin/dbus-daemon", "/usr/bin/apt"],
        LIMIT * 2,
    );
}

#[test]
#[ignore = "long: needs systemd, libvirt and QEMU"]
fn guests_migrate_and_restart_after_losses() {
    let needs = [
        SYSTEMD,
        POSTGRES,
        "/usr/sbin/libvirtd",
        "/usr/bin/qemu-system-x86_64",
        "/usr/bin/qemu-img",
        "/usr/bin/jq",
    ];
    script("long_guests.sh", &[], &needs, LIMIT * 2);
}

#[test]
#[ignore = "long: needs systemd and Docker; alone, because a busy machine would prolong its cut"]
fn docker_engines_and_a_swarm_share_volumes() {
    if has_engines() {
        script(
            "long_docker.sh",
            &[],
            &[SYSTEMD, POSTGRES, "/usr/bin/jq"],
            LIMIT * 2,
        );
    }
}

#[test]
#[ignore = "long: needs systemd, PostgreSQL and nginx"]
fn drill_of_cuts_shows_no_error() {
    drill("cuts");
}

#[test]
#[ignore = "long: needs systemd, PostgreSQL and nginx"]
fn drill_of_freezes_shows_no_error() {
    drill("freezes");
}

#[test]
#[ignore = "long: needs systemd, PostgreSQL and nginx; alone, because PostgreSQL's recovery takes \
            a minute on a busy machine"]
fn drill_of_crashes_needs_no_command() {
    drill("crashes");
}

/// Each test starts a Kubernetes of its own.
fn kubernetes(parts: &str, limit: Duration) {
    let needs = [
        SYSTEMD,
        POSTGRES,
        "/usr/bin/jq",
        "/usr/bin/openssl",
        "/usr/bin/sqlite3",
        "/usr/bin/strace",
    ];

    let sizes = [
        ("ROUNDS", rounds().to_string()),
        (
            "CLAIM_COUNT",
            harness::size("PULSAR_CLAIMS", 100).to_string(),
        ),
    ];
    if has_engines() {
        script_with(
            &sizes,
            "long_kubernetes.sh",
            &Vec::from_iter(parts.split(' ')),
            &needs,
            limit,
        );
    }
}

#[test]
#[ignore = "long: needs systemd and Kubernetes"]
fn pods_get_all_kinds_of_volumes() {
    kubernetes(
        "basics snapshots rebuild refusals unmounting foreign_client",
        LIMIT * 4,
    );
}

#[test]
#[ignore = "long: needs systemd and Kubernetes; alone, because it measures a fail-over"]
fn redis_outlives_reboots_and_dead_machines() {
    kubernetes("stateful_set", LIMIT * 3);
}

#[test]
#[ignore = "long: needs systemd and Kubernetes; alone, because a busy machine would prolong its cut"]
fn pods_outlive_failures_and_upgrades() {
    kubernetes("upgrade healing", LIMIT * 4);
}

#[test]
#[ignore = "long: needs systemd and Kubernetes"]
fn sqlite_in_a_pod_survives_cuts() {
    kubernetes("sqlite", LIMIT * 6);
}

#[test]
#[ignore = "long: needs systemd and Kubernetes"]
fn the_controller_leaves_no_volume_behind() {
    kubernetes("interruptions many", LIMIT * 8);
}
