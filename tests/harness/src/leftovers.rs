//! Cleans up after a failed or killed test. It keeps the logs, and ends daemons, mounts and loop devices.

use crate::cluster::{pulsar, run};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Copies the log of each node of a cluster into a directory below `logs`, and returns that directory. The logs include the events.
pub fn keep_logs(cluster: &Path, logs: &Path) -> PathBuf {
    let kept = logs.join(cluster.file_name().unwrap_or_default());
    let _ = fs::create_dir_all(&kept);
    for node in entries(&cluster.join("state")) {
        let _ = fs::copy(node.join("data/pulsard.log"), kept.join(node.file_name().unwrap_or_default()).with_extension("log"));
    }
    kept
}

/// Ends everything that tests have started in a directory, and removes it. It keeps the logs of clusters that it finds there.
pub fn end_all_in(dir: &Path, logs: &Path) {
    let inside = format!("{}/", dir.display());
    let mounts = || {
        let all = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        all.lines()
            .rev()
            .filter_map(|line| line.split(' ').nth(1))
            .filter(|at| at.starts_with(&inside))
            .map(PathBuf::from)
            .collect()
    };
    let mounted: Vec<PathBuf> = mounts();
    // A look into a mount that has lost its server could hang.
    for cluster in entries(dir).filter(|path| !mounted.contains(path) && path.join("dev.json").exists()) {
        keep_logs(&cluster, logs);
        let mut down = Command::new(pulsar());
        down.args(["dev", "down", "--dir"]).arg(&cluster);
        let _ = run(down, Duration::from_secs(60));
    }
    for mount in mounts() {
        let _ = umount2(&mount, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH);
    }
    if entries(dir).next().is_some() {
        kill_processes_of(&inside);
        detach_loop_devices_of(&inside);
    }
    if mounts().is_empty() {
        let _ = fs::remove_dir_all(dir);
    }
}

/// Kills the processes that were started on files in a directory.
fn kill_processes_of(inside: &str) {
    for process in entries(Path::new("/proc")) {
        let Some(pid) = process.file_name().and_then(|name| name.to_str()?.parse().ok()) else { continue };
        let is_ours = |name: &[u8]| [&b"pulsar"[..], b"baddisk"].iter().any(|ours| name.starts_with(ours));
        let names_dir = |line: Vec<u8>| String::from_utf8_lossy(&line).contains(inside);
        if fs::read(process.join("comm")).is_ok_and(|name| is_ours(&name))
            && fs::read(process.join("cmdline")).is_ok_and(names_dir)
        {
            let _ = kill(nix::unistd::Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

fn detach_loop_devices_of(inside: &str) {
    for device in entries(Path::new("/sys/block")) {
        if fs::read_to_string(device.join("loop/backing_file")).is_ok_and(|file| file.starts_with(inside)) {
            let _ =
                Command::new("losetup").arg("-d").arg(Path::new("/dev").join(device.file_name().unwrap_or_default())).status();
        }
    }
}
