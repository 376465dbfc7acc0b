//! Mistakes of administrators and other users do no harm. The tests need root and /dev/fuse. `ci`
//! runs them.

use crate::common::{free_address, pulsar, refused};
use harness::cluster::{Options, RealCluster, run, sh};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

const USER: u32 = 1001;
const TIME: Duration = Duration::from_secs(120);

fn small(nodes: usize) -> RealCluster {
    RealCluster::up(&Options {
        nodes,
        disk_size: "256M",
        ..Options::default()
    })
}

/// Runs shell commands in the cluster's directory, with the program in `$P`.
#[track_caller]
fn script(cluster: &RealCluster, lines: &str) -> String {
    sh(
        cluster.dir(),
        &format!("P='{}'; {lines}", cluster.program().display()),
    )
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn disks_on_pulsar_mounts_are_refused() {
    let cluster = small(1);
    let why = "stored on the Pulsar mount";
    let at = |name: &str| cluster.dir().join(name).display().to_string();
    script(
        &cluster,
        "truncate -s 100M n1/old.img; ln -s n1 dir; ln -s n1/old.img link",
    );
    for disk in ["n1/new.img:100M", "dir/new.img:100M", "link"] {
        refused(&cluster, 1, &["disk", "add", &at(disk), "--sparse"], why);
    }

    refused(&cluster, 1, &["disk", "replace", "d1", &at("link")], why);
    refused(&cluster, 1, &["disk", "adopt", &at("link")], why);
    let init = format!(
        "init --name b --listen {} --state-dir ../state/b",
        free_address()
    );
    let said = script(
        &cluster,
        &format!(
            "cd n1; device=$(losetup --find --show old.img); trap 'losetup -d $device' EXIT
             $P --config ../state/n1/pulsar.toml disk add new.img:100M --sparse 2>&1 || true
             $P --config ../state/n1/pulsar.toml disk add $device 2>&1 || true
             $P --config ../state/b.toml {init} --disk new.img:100M --sparse 2>&1 || true"
        ),
    );
    assert_eq!(said.matches(why).count(), 3, "{said}");
    assert!(!cluster.mount(1).join("new.img").exists());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn disk_commands_keep_the_settings_text() {
    let cluster = small(1);
    let settings = || fs::read_to_string(cluster.config(1)).expect("the settings");
    let edited =
        format!("\u{feff}hold_s = 60 # do not lower\n{}", settings()).replace('\n', "\r\n");
    fs::write(cluster.config(1), &edited).expect("the settings");
    pulsar(
        &cluster,
        1,
        &[
            "disk",
            "add",
            &format!("{}/state/second.img:100M", cluster.dir().display()),
            "--sparse",
        ],
    );

    assert!(
        settings().starts_with(&edited) && settings().ends_with("second.img\"\r\n"),
        "{}",
        settings()
    );

    pulsar(&cluster, 1, &["disk", "remove", "d2"]);
    cluster.wait_status(1, "the settings lack the disk", TIME, |_| {
        !settings().contains("second.img")
    });
    assert_eq!(settings().trim_end(), edited.trim_end());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn dev_serves_the_user_of_sudo() {
    let cluster = small(1);
    script(
        &cluster,
        &format!(
            "$P dev down --dir $PWD; SUDO_UID={USER} SUDO_GID=77 $P dev up --nodes 1 --dir $PWD"
        ),
    );

    let owner = cluster.mount(1).metadata().expect("the mount");
    assert_eq!((owner.uid(), owner.gid()), (USER, 77));

    // The user may have no access to the directory of the build.
    let program = File::open(cluster.program()).expect("the program");
    let as_user = |verb: &[&str]| {
        let mut command = Command::new(format!(
            "/proc/self/fd/{}",
            std::os::fd::AsRawFd::as_raw_fd(&program)
        ));
        command
            .uid(USER)
            .gid(USER)
            .arg("dev")
            .args(verb)
            .arg("--dir")
            .arg(cluster.dir());
        let output = run(command, TIME).expect("the command runs");
        (output.code, output.text + &output.errors)
    };

    let (code, said) = as_user(&["status"]);
    assert!(
        code == 0 && said.starts_with("n1  running, member"),
        "{said}"
    );

    for verb in [&["kill", "1"][..], &["stop", "1"], &["start"], &["down"]] {
        let (code, said) = as_user(verb);
        assert!(code == 1 && said.contains("needs root"), "{verb:?}: {said}");
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn one_copy_needs_consent_on_terminals() {
    let cluster = small(2);
    let answer = |typed: &str| {
        // `script` gives the command a terminal.
        let command = "$P --config state/n1/pulsar.toml fs set dev copies=1";
        let said = script(
            &cluster,
            &format!("echo {typed} | script -qec \"{command}\" /dev/null || echo refused"),
        );
        assert!(said.contains("Continue? [y/N]"), "{said}");
        (
            !said.ends_with("refused\n"),
            cluster.status(1).expect("a status")["filesystems"][0]["copies"].as_u64(),
        )
    };

    assert_eq!(answer(""), (false, Some(2)));
    assert_eq!(answer("y"), (true, Some(1)));
    pulsar(&cluster, 1, &["fs", "set", "dev", "copies=2"]);
    pulsar(&cluster, 1, &["fs", "set", "dev", "copies=1"]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn tokens_come_from_files_and_pipes() {
    let cluster = small(1);
    let token = pulsar(&cluster, 1, &["token"]);
    fs::write(
        cluster.dir().join("state/token"),
        format!("\u{feff}\r\n{}\r\n", token.trim()),
    )
    .expect("a file");

    for (name, source) in [
        ("a", "--token-file state/token"),
        ("b", "- < state/token"),
        ("c", "< state/token"),
    ] {
        let node = format!(
            "--name {name} --listen {} --state-dir state/{name}",
            free_address()
        );
        assert!(
            script(
                &cluster,
                &format!("$P --config state/{name}.toml join {node} {source}")
            )
            .contains("this node is")
        );
    }

    refused(&cluster, 1, &["join", "-"], "standard input holds no token");
    refused(
        &cluster,
        1,
        &["join", "--token-file", "/dev/zero"],
        "wrong prefix",
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn idle_clients_keep_nobody_out() {
    let cluster = small(1);
    let page = cluster.status(1).expect("a status")["page"]
        .as_str()
        .expect("a page")
        .to_owned();
    let address = page.trim_start_matches("http://").trim_end_matches('/');
    let socket = cluster.config(1).with_file_name("control.public.sock");
    let connect = || {
        (
            TcpStream::connect(address).expect("the page"),
            UnixStream::connect(&socket).expect("the socket"),
        )
    };
    let _idle: Vec<_> = (0..100).map(|_| connect()).collect();
    let (mut page, mut socket) = connect();

    // Idle connections time out after 10 s in any case.
    let patience = Some(Duration::from_secs(8));
    page.set_read_timeout(patience)
        .and(socket.set_read_timeout(patience))
        .expect("a timeout");
    page.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
        .and(socket.write_all(b"{}\n"))
        .expect("the requests");

    let mut answers = String::new();
    page.read_to_string(&mut answers).expect("the metrics");
    socket.read_to_string(&mut answers).expect("an answer");
    assert!(
        answers.starts_with("HTTP/1.1 200") && answers.contains("did not understand"),
        "{answers}"
    );
}
