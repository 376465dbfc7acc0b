//! How the commands help an administrator who has made a mistake. The tests need root and
//! /dev/fuse. `ci` runs them.

use harness::cluster::{Options, RealCluster, pulsar, sh};
use std::path::Path;

/// Runs shell commands in the directory of the first node. `$P` is the program.
#[track_caller]
fn on_first(cluster: &RealCluster, line: &str) -> String {
    sh(
        &cluster.dir().join("state/n1"),
        &format!(
            "export PULSAR_CONFIG=pulsar.toml; P='{}'; {line}",
            pulsar().display()
        ),
    )
}

#[test]
#[ignore = "needs the built program"]
fn wrong_names_get_clear_errors() {
    let sh = |line: &str| {
        sh(
            Path::new("/"),
            &format!("P='{}'; {line} 2>&1", pulsar().display()),
        )
    };
    assert!(
        sh("! PULSAR_CONFIG=/missing.toml \"$P\" status")
            .contains("PULSAR_CONFIG names /missing.toml")
    );
    assert!(sh("! \"$P\" explain down").contains("node_down, "));
    assert!(sh("\"$P\" explain '[cut_off]'").contains("to do: Fix the network"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn doctor_reports_mistakes_but_no_secrets() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let sh = |line: &str| on_first(&cluster, line);
    let token = sh("\"$P\" token | tee -a data/pulsard.log");
    assert!(!sh("\"$P\" events").contains("chmod"));

    cluster.stop(&[1]);
    sh(
        "sed -i 's/^name.*/name = \"other\" # private remark/; 1i cache_mib = 999999999' pulsar.toml
        sed -i 's/127[.0-9]*:/localhost:/' pulsar.toml; chmod 644 data/identity",
    );

    let report = sh("\"$P\" doctor -o report; cat report");
    assert!(
        ["daemon_down", "pulsard started", "[join token]"]
            .iter()
            .all(|part| report.contains(part)),
        "{report}"
    );
    assert!(
        !report.contains(&token.trim()[20..]) && !report.contains("private remark"),
        "{report}"
    );

    cluster.start(&[1]);
    let events = sh("\"$P\" events");
    let start = sh("\"$P\" start 2>&1");
    for warning in ["remains n1", "exceeds this machine's memory", "chmod go-rw"] {
        assert!(
            events.contains(warning) && report.contains(warning),
            "{warning}: {events}"
        );
        assert!(start.contains(warning), "{warning}: {start}");
    }
}

#[test]
#[ignore = "long: a further case"]
fn interrupted_mount_leaves_no_mount() {
    let cluster = RealCluster::up(&Options::default());
    let sh = |line: &str| on_first(&cluster, line);
    cluster.kill(&[1, 2, 3]);
    let code = sh(
        "\"$P\" start >/dev/null; mkdir late; \"$P\" mount -v dev late >said &
        until grep -q 'to serve' said; do sleep 0.05; done; kill $!; wait $! || echo $?",
    );
    assert_eq!(code, "143\n");
    cluster.start(&[2, 3]);
    cluster.wait_healthy();
    sh("! grep -F \"$PWD/late\" /proc/mounts");
    sh("\"$P\" mount dev late; touch late/file; umount late");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_shows_the_build_of_each_node() {
    let cluster = RealCluster::up(&Options::default());
    let own = on_first(&cluster, "\"$P\" --version");
    let build = own
        .trim()
        .strip_prefix("pulsar ")
        .expect("the program's name");
    let named = |node: &serde_json::Value| {
        Some(format!(
            "{} (commit {})",
            node["version"].as_str()?,
            node["commit"].as_str()?
        ))
    };

    cluster.wait_status(1, build, crate::common::SOON, |status| {
        (0..3).all(|n| named(&status["nodes"][n]).as_deref() == Some(build))
    });
    assert!(on_first(&cluster, "\"$P\" status").contains(&format!(", version {build}\n")));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_tells_starting_from_cut_off() {
    let cluster = RealCluster::up(&Options::default());
    cluster.kill(&[1, 2, 3]);
    let first = on_first(
        &cluster,
        "\"$P\" start >/dev/null; \"$P\" status -x || echo $?",
    );
    assert!(
        first.contains("[daemon_starting]")
            && first.ends_with("\n2\n")
            && !first.contains("cut off"),
        "{first}"
    );

    cluster.wait_status(1, "it is cut off", crate::common::SOON, |status| {
        status["problems"][0]["code"] == "cut_off"
    });
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn status_page_listens_at_a_name() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    cluster.stop(&[1]);
    on_first(&cluster, "sed -i '1i http = \"localhost:0\"' pulsar.toml");
    cluster.start(&[1]);
    cluster.wait_status(1, "it serves the page", crate::common::SOON, |status| {
        status["page"].is_string()
    });
}
