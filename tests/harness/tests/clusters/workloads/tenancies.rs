//! Tenancies through the control socket, and the fence in a real mount.

use crate::common::{LONG, pulsar, refused, soon};
use crate::failures::blocking::daemon;
use harness::cluster::{Options, RealCluster, sh};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// The answers to a request, without the reports of progress.
fn ask(cluster: &RealCluster, node: usize, request: &Value) -> impl Iterator<Item = Value> + use<> {
    let mut socket = UnixStream::connect(cluster.config(node).with_file_name("control.sock"))
        .expect("the control socket");
    socket.set_read_timeout(Some(LONG)).expect("a timeout");
    writeln!(
        socket,
        "{}",
        json!({ "schema_version": 1, "request": request })
    )
    .expect("the request");

    let answer =
        |line: String| serde_json::from_str::<Value>(&line).expect("JSON")["answer"].take();
    BufReader::new(socket)
        .lines()
        .map(move |line| answer(line.expect("a line")))
        .filter(|it| it.get("progress").is_none())
}

fn order(cluster: &RealCluster, node: usize, order: &Value) -> Value {
    let mut answer = ask(cluster, node, &json!({ "tenancies": ["dev", order] }))
        .next()
        .expect("an answer");
    assert!(answer.get("tenancies").is_some(), "{order}: {answer}");
    answer["tenancies"].take()
}

/// Makes a directory that one node has to itself, as it has an exclusive volume.
pub(crate) fn take_directory(cluster: &RealCluster, node: usize, name: &str) -> PathBuf {
    let path = cluster.mount(node).join(name);
    std::fs::create_dir(&path).expect("a directory");
    let shown = path.display().to_string();
    pulsar(cluster, node, &["quota", "set", &shown, "--size", "100M"]);

    let dir = path.metadata().expect("it exists").ino();
    let take = json!({ "take": { "dir": dir, "user": "pod", "access": "exclusive" } });
    assert_eq!(order(cluster, node, &take)["in_the_way"], json!([]));
    path
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_a_taken_volume_gets_a_fence() {
    let cluster = RealCluster::up(&Options::default());
    let near = cluster.mount(1);
    let far = cluster.mount(2);
    let volume = |name: &str| {
        sh(&near, &format!("mkdir {name}"));
        pulsar(
            &cluster,
            1,
            &[
                "quota",
                "set",
                &near.join(name).display().to_string(),
                "--size",
                "10M",
            ],
        );
        near.join(name).metadata().expect("it exists").ino()
    };

    let take = |node, dir: u64, pid: Option<u32>| {
        order(
            &cluster,
            node,
            &json!({ "take": { "dir": dir, "user": "pod", "access": "exclusive", "pid": pid } }),
        )
    };
    let is_granted = |answer: Value| answer["in_the_way"] == json!([]);
    let is_fenced = || {
        let told = sh(&far, "setsid -w touch taken/new 2>&1 || true");
        assert!(
            told.is_empty() || told.contains("Input/output error"),
            "{told}"
        );
        !told.is_empty()
    };

    let taken = volume("taken");
    let spared = volume("spared");
    assert!(is_granted(take(2, taken, None)) && is_granted(take(2, spared, None)));
    assert_eq!(take(1, taken, None)["in_the_way"][0]["node"], "n2");

    refused(
        &cluster,
        1,
        &["quota", "remove", &near.join("taken").display().to_string()],
        "in use",
    );

    let mut reports = ask(&cluster, 2, &json!({ "broken": { "follow": true } }));
    let first = reports.next().expect("a report")["broken"].take();
    assert_eq!(
        [
            &first["tenancies"],
            &first["mounts"][0]["dir"],
            &first["is_restoring"]
        ],
        [&json!([]), &json!(far), &json!(false)]
    );

    sh(&far, "touch taken/log spared/log; sync -f .");
    let line = format!(
        "exec 3>>taken/log; printf kept >>spared/log; printf late >&3; kill -STOP {}; read end",
        daemon(&cluster, 2)
    );
    let hold = cluster.hold_write_behind(2);
    let mut writer = Command::new("setsid")
        .args(["sh", "-c", &line])
        .current_dir(&far)
        .stdin(Stdio::piped())
        .spawn()
        .expect("it runs");
    let mut owner = Command::new("cat")
        .stdin(Stdio::piped())
        .spawn()
        .expect("it runs");

    soon("the eviction", || {
        is_granted(take(1, taken, Some(owner.id())))
    });
    let size = sh(&near, "stat -c %s taken/log");

    // The count that the absence calls for waits a minute for the node.
    volume("new");
    assert!(
        pulsar(&cluster, 1, &["quota", "list", "dev", "--json"])
            .replace(' ', "")
            .contains("\"is_counting\":true")
    );

    drop(hold);
    cluster.verb("resume", &[2]);
    assert!(is_fenced());

    // A busy machine may have written the change in time.
    let is_blocked = |report: &Value| size != "0\n" || report["programs"][0]["pid"] == writer.id();
    let mut reports = reports.take(20).map(|mut report| report["broken"].take());
    assert!(
        reports
            .any(|report| report["tenancies"][0][1]["standing"] == "lost" && is_blocked(&report))
    );

    writer.wait().expect("it ends with its input");
    sh(&far, "setsid -w sh -c 'sync spared/log; touch spared/new'");
    assert_eq!(
        [
            sh(&near, "stat -c %s taken/log"),
            sh(&near, "cat spared/log")
        ],
        [size, "kept".into()]
    );

    pulsar(&cluster, 2, &["restart"]);
    assert!(is_fenced() && !is_granted(take(1, spared, None)) && !is_granted(take(2, taken, None)));

    // Its end releases the tenancy of the first node.
    drop(owner.stdin.take());
    soon("the return of the tenancy", || {
        is_granted(take(2, taken, None))
    });
    owner.wait().expect("it has ended");
    assert!(is_fenced());
    assert_eq!(
        order(
            &cluster,
            2,
            &json!({ "lift": { "dir": taken, "user": "pod" } })
        )["is_fenced"],
        false
    );

    assert!(!is_fenced());
    order(
        &cluster,
        2,
        &json!({ "release": { "dir": null, "user": "pod" } }),
    );
    assert_eq!(order(&cluster, 2, &json!("list"))["tenancies"], json!([]));
}
