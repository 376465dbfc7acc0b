//! The files of a release, used outside the checkout as the manual says. `tests/release.sh` builds
//! them.

use harness::cluster::{base, pulsar, run, sh};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(1800);
const CPU: &str = std::env::consts::ARCH;

/// The path of a file in the repository.
pub(crate) fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

/// Runs a script that builds something, and returns the path that it prints.
pub(crate) fn built(script: &str, args: &[&str]) -> PathBuf {
    let output = Command::new(source(script))
        .args(args)
        .output()
        .expect("a shell");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).trim().into()
}

/// The release's file whose name ends like this. Its checksum must be right.
fn released(cpu: &str, ending: &str) -> PathBuf {
    let dir = built("tests/release.sh", &[cpu]);
    let checked = sh(
        &dir,
        &format!("grep '{ending}$' SHA256SUMS | sha256sum --check"),
    );
    dir.join(checked.strip_suffix(": OK\n").expect("one file"))
}

/// Runs a script in an empty directory.
fn succeeds(mut command: Command) {
    let dir = tempfile::tempdir_in(base()).expect("a directory");
    command.current_dir(dir.path());
    let output = run(command, LIMIT).expect("the script ends");
    assert_eq!(output.code, 0, "{}{}", output.errors, output.text);
}

pub(crate) fn on_machines(name: &str, files: &[impl AsRef<OsStr>]) {
    let mut script = Command::new(source("tests/harness/tests/clusters/scripts").join(name));
    script.args(files);
    succeeds(script);
}

#[test]
#[ignore = "long: builds a release"]
fn the_debian_package_serves_a_cluster() {
    let architecture = sh(Path::new("/"), "dpkg --print-architecture");
    on_machines(
        "long_packages.sh",
        &[released(CPU, &format!("{}.deb", architecture.trim()))],
    );
}

#[test]
#[ignore = "long: builds a release, and needs Ansible"]
fn ansible_forms_and_extends_a_cluster() {
    let architecture = sh(Path::new("/"), "dpkg --print-architecture");
    let package = released(CPU, &format!("{}.deb", architecture.trim()));
    let tarball = released(CPU, &format!("{CPU}.tar.gz"));
    on_machines("long_ansible.sh", &[package, tarball]);
}

#[test]
#[ignore = "long: builds a release"]
fn the_rpm_serves_a_cluster() {
    on_machines("long_packages.sh", &[released(CPU, &format!("{CPU}.rpm"))]);
}

#[test]
#[ignore = "long: builds a release"]
fn the_static_program_serves_a_cluster() {
    let tarball = released(CPU, &format!("{CPU}.tar.gz"));
    let notices = sh(
        Path::new("/"),
        &format!(
            "tar -xzOf '{}' --wildcards '*/licenses/*'",
            tarball.display()
        ),
    );
    for text in [
        "GNU LESSER GENERAL PUBLIC LICENSE",
        "Apache License",
        "Lua.org",
        "Brian Smith",
        "The Rust Project",
    ] {
        assert!(notices.contains(text), "{text}");
    }

    on_machines("long_packages.sh", &[tarball]);
}

#[test]
#[ignore = "long: builds a release"]
fn the_tarball_alone_runs_the_trial() {
    let tarball = released(CPU, &format!("{CPU}.tar.gz"));
    on_machines("manual.sh", &[tarball, "tarball".into()]);
}

#[test]
#[ignore = "long: builds the program again"]
fn cargo_installs_a_working_program() {
    let program = built("tests/release.sh", &["cargo"]);
    let version = sh(
        Path::new("/"),
        &format!("'{}' --version", program.display()),
    );
    let commit = sh(&source(""), "git -c safe.directory='*' rev-parse HEAD");
    assert!(version.contains(&commit[..7]), "{version} is not {commit}");
    on_machines("long_packages.sh", &[program]);
}

#[test]
#[ignore = "long: builds a release, and needs Docker"]
fn the_image_joins_as_a_witness() {
    on_machines(
        "long_witness.sh",
        &[pulsar(), released(CPU, &format!("{CPU}.oci.tar"))],
    );
}

#[test]
#[ignore = "long: builds a release; alone, because it emulates two processors"]
fn a_cluster_runs_on_arm64() {
    let guest = source("target/tools/arm64");
    let unpacked = tempfile::tempdir_in(base()).expect("a directory");
    assert!(
        guest.exists(),
        "'tests/fetch.sh arm64 target/tools' gets the kernel"
    );

    sh(
        unpacked.path(),
        &format!(
            "tar -xzf '{}' --strip-components 1",
            released("aarch64", "aarch64.tar.gz").display()
        ),
    );

    let needs = sh(
        unpacked.path(),
        &format!(
            "dpkg-deb --field '{}' Depends",
            released("aarch64", "arm64.deb").display()
        ),
    );
    assert!(
        needs.contains("libgcc-s1 (") && !needs.contains("arm64"),
        "{needs}"
    );

    let mut machine = Command::new(source("tests/kernel/run.sh"));
    machine
        .arg(guest.join("kernel.deb"))
        .arg(unpacked.path().join("pulsar"));
    machine
        .env("ARM64", guest)
        .env("MATRIX", "")
        .env("LIMIT", "1700");
    succeeds(machine);
}

#[test]
#[ignore = "long: builds a release"]
fn a_candidate_ranks_between_its_neighbours() {
    let dir = built("tests/release.sh", &[CPU]);
    let own = env!("CARGO_PKG_VERSION");
    let deb = sh(
        &dir,
        "dpkg-deb --field pulsarfs_*_$(dpkg --print-architecture).deb Version",
    );
    let rpm = sh(
        &dir,
        &format!("rpm --query --package --queryformat '%{{EVR}}' pulsarfs-*.{CPU}.rpm"),
    );

    assert_eq!(deb.trim(), rpm);
    // The second revision of a final version ranks above the first too.
    let next = own
        .split_once('-')
        .map_or_else(|| format!("{own}-2"), |(version, _)| format!("{version}-1"));
    for (lower, higher) in [("0.2.0-1", &*rpm), (&rpm, &next)] {
        let compare = format!(
            "dpkg --compare-versions '{lower}' lt '{higher}'; rpm --eval '%[v\"{lower}\" < \
             v\"{higher}\"]'"
        );
        assert_eq!(sh(&dir, &compare), "1\n");
    }
}

#[test]
#[ignore = "needs git"]
fn a_release_refuses_before_it_builds() {
    let dir = tempfile::tempdir().expect("a directory");
    let refusal = |line: &str| {
        sh(
            dir.path(),
            &format!("{line}; ! PATH=$PWD/bin:$PATH packaging/release arm64 2>&1"),
        )
    };
    let copy = format!(
        "git init -q; cp -r '{}' .; touch CHANGELOG.md",
        source("packaging").display()
    );
    let manifest = "printf '[workspace.package]\\nversion = \"7.0.0-rc.1\"\\n' >Cargo.toml";

    // This Rust has no standard library for any processor.
    let rust = "mkdir bin; ln -s /bin/true bin/cargo; ln -s /bin/true bin/rustc";
    assert!(
        refusal(&format!(
            "{copy}; {manifest}; {rust}; git add .; git commit -qm a"
        ))
        .contains("no section '## 7.0.0-rc.1'")
    );
    assert!(refusal("echo '## 7.0.0-rc.1' >CHANGELOG.md").contains("M CHANGELOG.md"));
    assert!(
        refusal("git tag v7.0.0-rc.1; git commit -qam b").contains("lacks the tag v7.0.0-rc.1")
    );
    assert!(
        refusal("git tag -f -am c v7.0.0-rc.1")
            .contains("rustup target add aarch64-unknown-linux-gnu")
    );
}

/// Runs a function of `release_scripts.sh`, which replaces the compiler, the packers and GitHub.
fn with_doubles(function: &str) {
    let dir = tempfile::tempdir().expect("a directory");
    let script = source("tests/harness/tests/clusters/scripts/release_scripts.sh");
    sh(dir.path(), &format!("'{}' {function}", script.display()));
}

#[test]
#[ignore = "needs git"]
fn one_kind_needs_only_its_tools() {
    with_doubles("kinds");
}

#[test]
#[ignore = "needs git"]
fn a_source_archive_builds_without_git() {
    with_doubles("archives");
}

#[test]
#[ignore = "needs git"]
fn only_a_whole_release_is_published() {
    with_doubles("publication");
}
