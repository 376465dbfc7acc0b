//! Who makes the cluster slow, and who has filled it: `pulsar top` and `pulsar du`.

use crate::backups::quotas::cost;
use crate::common::{pulsar, soon};
use harness::cluster::{Options, RealCluster, sh};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// A name that would clear the screen and forge a line.
const HOSTILE: &str = "a\x1b[2J\nb";
const HOSTILE_SHOWN: &str = r"a\u{1b}[2J\nb";
const USER: u32 = 4321;

/// Kills its process when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A control group like that of a systemd unit, with that of a container inside.
struct Groups {
    unit: PathBuf,
    container: PathBuf,
}

impl Groups {
    fn new(cluster: &RealCluster) -> Groups {
        let top = sh(cluster.dir(), "findmnt -nt cgroup2 -o TARGET | head -n 1");
        let name = cluster.dir().file_name().unwrap().display();
        let unit = PathBuf::from(format!("{}/{name}.service", top.trim()));
        let container = unit.join(format!("docker-{}.scope", "0123456789abcdef".repeat(4)));
        std::fs::create_dir_all(&container).unwrap();
        Groups { unit, container }
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.container);
        let _ = std::fs::remove_dir(&self.unit);
    }
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn top(cluster: &RealCluster, node: usize, more: &[&str]) -> Value {
    let args = [&["top", "--json", "-d", "0.5"], more].concat();
    parse(&pulsar(cluster, node, &args))
}

/// A script in which `as` runs a command as an ordinary user, and `../pulsar` is the program.
fn script_of_user(cluster: &RealCluster, script: &str) -> String {
    format!(
        r#"export PULSAR_CONFIG={}; cp {} ../pulsar
        as() {{ setpriv --reuid {USER} --regid {USER} --clear-groups "$@"; }}
        {script}"#,
        cluster.config(1).display(),
        cluster.program().display()
    )
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn top_names_programs_of_all_nodes() {
    let cluster = RealCluster::up(&Options::default());
    sh(&cluster.mount(2), "mkdir -m 777 db");
    let groups = Groups::new(&cluster);
    let program = cluster.dir().join(HOSTILE);
    std::fs::copy("/bin/dd", &program).unwrap();
    let writer = Command::new(&program)
        .arg0("dd")
        .args(["if=/dev/zero", "bs=4096", "count=50000", "oflag=dsync"])
        .arg(format!("of=db/{HOSTILE}"))
        .current_dir(cluster.mount(2))
        .uid(USER)
        .spawn();
    let writer = Running(writer.unwrap());
    let pid = writer.0.id().to_string();
    std::fs::write(groups.unit.join("cgroup.procs"), &pid).unwrap();

    let mut report = Value::Null;
    soon("a report with the writer's file", || {
        report = top(&cluster, 1, &["--all", "--sort", "flushes"]);
        report["programs"][0]["files"][0]["path"] == format!("/db/{HOSTILE_SHOWN}")
    });
    let busiest = &report["programs"][0];
    assert_eq!(
        json!(["node", "command", "pid", "uid"].map(|key| &busiest[key])),
        json!(["n2", HOSTILE_SHOWN, writer.0.id(), USER])
    );
    assert!(groups.unit.ends_with(busiest["unit"].as_str().unwrap()));
    assert_eq!(report["missing_nodes"], json!([]));
    assert_eq!(top(&cluster, 1, &[])["programs"], json!([]));

    std::fs::write(groups.container.join("cgroup.procs"), &pid).unwrap();
    let text = pulsar(&cluster, 3, &["top", "-a", "-d", "0.5"]);
    let name = format!("{HOSTILE_SHOWN}[{pid}] on n2, user {USER}, container 0123456789ab");
    assert!(text.contains(&name) && !text.contains('\x1b'), "{text}");
    let refusal = script_of_user(&cluster, "! as ../pulsar top --all 2>&1");
    assert!(sh(&cluster.mount(1), &refusal).contains("only root"));
    drop(writer);

    bytes_and_flushes_agree(&cluster);
    cluster.stop(&[3]);
    soon("a report that lacks the stopped node", || {
        let missing = json!([{ "node": "n3", "reason": "it is down" }]);
        top(&cluster, 1, &["--all"])["missing_nodes"] == missing
    });
}

/// Each round writes the same amount for each flush, and starts a process that ends at once.
fn bytes_and_flushes_agree(cluster: &RealCluster) {
    let file = File::create(cluster.mount(1).join("log")).unwrap();
    let watcher = Command::new(cluster.program())
        .arg("--config")
        .arg(cluster.config(1))
        .args(["top", "--json", "-d", "2.5"])
        .stdout(Stdio::piped())
        .spawn();
    let mut watcher = watcher.unwrap();
    while watcher.try_wait().unwrap().is_none() {
        file.write_all_at(&[1; 1000], 0).unwrap();
        file.sync_all().unwrap();
        sh(&cluster.mount(1), "touch stamp; sleep 0.05");
    }

    let output = watcher.wait_with_output().unwrap();
    let report = parse(&String::from_utf8_lossy(&output.stdout));
    let programs = report["programs"].as_array().unwrap();
    let find = |key: &str, value: Value| {
        let found = programs.iter().find(|program| program[key] == value);
        found.unwrap_or_else(|| panic!("no {key} {value}: {report}"))
    };
    let own = &find("pid", json!(std::process::id()))["files"][0];
    let rate = |key: &str| own[key].as_f64().unwrap();
    // The report can begin and end between a write and its flush.
    let difference = rate("written_bytes_per_s") / 1000.0 - rate("flushes_per_s");
    assert!(
        rate("flushes_per_s") > 0.0 && difference.abs() < 0.5,
        "{own}"
    );
    assert_eq!(own["path"], "/log");

    let short = find("command", json!("touch"));
    assert!(short["ended_processes"].as_u64() > Some(1) || short["pid"].is_u64());
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn du_scans_a_directory_without_a_quota() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        copies: 1,
        ..Options::default()
    });
    let mount = cluster.mount(1);
    let du = |dir: &str, more: &[&str]| {
        let dir = mount.join(dir).display().to_string();
        parse(&pulsar(
            &cluster,
            1,
            &[&["du", "--json", &dir], more].concat(),
        ))
    };
    let sum = |report: &Value| {
        let number = |key: &str| report["accounts"][0][key].as_u64().unwrap();
        (number("used_bytes"), number("files"))
    };

    // The deep tree has a longer path than any system call takes.
    let tree = format!(
        r#"set -e; mkdir -p home/anna home/bob/secret '{HOSTILE}'; chmod 700 home/bob/secret
        head -c 3M /dev/zero >home/anna/big; chown -R {USER} home/anna
        head -c 1M /dev/zero >home/bob/secret/file; truncate -s 1T home/bob/sparse
        ln -s /usr home/link; mkdir -p home/deep/$(printf '%0200d/' $(seq 25))"#
    );
    sh(&mount, &tree);
    let whole = cost(&mount.join("home"));
    sh(&mount, "ln home/anna/big home/bob/same");
    pulsar(&cluster, 1, &["snapshot", "create", "dev", "before"]);

    let report = du("home", &["--top", "2"]);
    let scan = &report["scan"];
    assert_eq!(sum(&report), whole);
    assert_eq!(scan["directories"][0]["name"], "anna");
    assert_eq!(scan["directories"][1]["name"], "bob");
    assert_eq!(scan["omitted_directories"], 1);
    assert_eq!(scan["owners"][0]["uid"], USER);
    assert_eq!(scan["owners"][1]["user"], "root");
    assert_eq!(sum(&du("", &[])).1, whole.1 + 2);
    assert_eq!(sum(&du(".snapshots/before/home", &[])), whole);

    let script = r#"set -e; as ../pulsar du . 2>&1 || echo "code $?"
        as ../pulsar du home --json | grep -e '"accounts": \[\]'
        unshare -m sh -c 'mount --bind home/anna home/deep; ../pulsar du home 2>&1'"#;
    let said = sh(&mount, &script_of_user(&cluster, script));
    for part in [
        "cannot read ./home/bob/secret: Permission denied",
        "at least 3.1 MiB",
        HOSTILE_SHOWN,
        "code 1",
        "home/deep is another mount",
        "4.0 MiB\t8 files\thome",
    ] {
        assert!(said.contains(part), "{part}:\n{said}");
    }

    // A quota has the same figures, and its answer stays a single line.
    let home = mount.join("home").display().to_string();
    pulsar(&cluster, 1, &["quota", "set", &home]);
    let counted = du("home", &[]);
    assert_eq!((sum(&counted), &counted["scan"]), (whole, &Value::Null));
    assert_eq!(pulsar(&cluster, 1, &["du", &home]).lines().count(), 1);
    assert_eq!(du("home", &["--scan"])["scan"]["files"], whole.1);
}
