//! Clusters on block devices, created with the commands of the README: `init`, `join` and
//! `disk add`. Loop devices replace the disks. The tests need root and /dev/fuse. `ci` runs them.

use harness::LATE;
use harness::baddisk::BadDisk;
use harness::cluster::{Output, clock, pulsar, run, sh};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The time limit of a command that waits for the cluster.
const COMMAND_TIME: Duration = Duration::from_secs(90);
/// Number of sectors before the first partition.
const PARTITION_START: u32 = 2048;

/// Several nodes on this machine, with their loop devices. Each node has its own settings, state
/// and mount.
struct Machines {
    dir: PathBuf,
    loops: Vec<String>,
}

impl Machines {
    fn new() -> Machines {
        assert!(
            nix::unistd::Uid::effective().is_root(),
            "these tests need root privileges: run them with sudo"
        );

        let base = harness::cluster::base();
        let dir = tempfile::Builder::new()
            .prefix("pulsar-devices.")
            .tempdir_in(base)
            .expect("a directory for the test");
        Machines {
            dir: dir.keep(),
            loops: Vec::new(),
        }
    }

    /// Creates the image of a disk.
    fn image(&self, name: &str) -> PathBuf {
        let path = self.dir.join(name);
        fs::File::create(&path)
            .and_then(|file| file.set_len(1 << 30))
            .expect("an image");
        path
    }

    /// Attaches an image to a free loop device.
    fn attach(&mut self, image: &Path) -> String {
        let device = sh(
            &self.dir,
            &format!("losetup -P -f --show '{}'", image.display()),
        )
        .trim()
        .to_owned();
        // Some kernels do not read partition tables by themselves. `partx` reports an error if
        // there is no table.
        sh(&self.dir, &format!("partx -u {device} 2>&1 || true"));
        self.loops.push(device.clone());
        device
    }

    fn detach(&mut self, device: &str) {
        sh(&self.dir, &format!("losetup -d {device}"));
        self.loops.retain(|other| other != device);
    }

    /// Attaches an image to the first free device from a high number on. Other tests take the
    /// lowest free device, so this one can be free for a moment.
    fn attach_apart(&mut self, image: &Path, first: u32) -> String {
        let search = format!(
            "for device in $(seq -f /dev/loop%.0f {first} {}); do
                 if losetup $device '{}' 2>/dev/null; then echo $device; exit; fi
             done; exit 1",
            first + 9,
            image.display()
        );
        let device = sh(&self.dir, &search).trim().to_owned();
        self.loops.push(device.clone());
        device
    }

    /// Gives other images to devices from `attach_apart`.
    fn replace_images(&self, images: &[(&str, &str)]) {
        let mut script = String::new();
        for (device, _) in images {
            script += &format!("losetup -d {device}; ");
        }
        // The kernel delays the detaching while another daemon reads the device's label.
        for (device, image) in images {
            script += &format!("until losetup {device} {image}; do sleep 0.1; done; ");
        }
        let command = format!("timeout 30 sh -ec '{script}'");
        sh(&self.dir, &command);
    }

    /// Attaches the image of a device to another device, as can happen when a machine restarts.
    fn rename(&mut self, device: &str, image: &Path) -> String {
        self.detach(device);
        loop {
            let other = self.attach(image);
            if other != device {
                return other;
            }
            self.detach(&other);
            // Keep the old name in use.
            let stranger = self.image("stranger");
            self.attach(&stranger);
        }
    }

    fn mount(&self, node: usize) -> PathBuf {
        self.dir.join(format!("mnt{node}"))
    }

    /// Runs `pulsar` for a node.
    fn try_pulsar(&self, node: usize, args: &[&str]) -> Output {
        let mut command = Command::new(pulsar());
        command
            .arg("--config")
            .arg(self.dir.join(format!("n{node}.toml")))
            .args(args)
            .current_dir(&self.dir);
        run(command, COMMAND_TIME).expect("pulsar ends in time")
    }

    /// Like `try_pulsar`, for a command that must succeed.
    #[track_caller]
    fn pulsar(&self, node: usize, args: &[&str]) -> String {
        let output = self.try_pulsar(node, args);
        assert_eq!(
            output.code,
            0,
            "n{node}: pulsar {}: {}{}",
            args.join(" "),
            output.text,
            output.errors
        );
        output.text
    }

    /// Like `try_pulsar`, for a command that must be refused. Returns the error message.
    #[track_caller]
    fn refused(&self, node: usize, args: &[&str]) -> String {
        let output = self.try_pulsar(node, args);
        assert_ne!(
            output.code,
            0,
            "n{node}: pulsar {} was not refused: {}",
            args.join(" "),
            output.text
        );
        output.errors
    }

    /// The arguments of `init` and `join` for a node, except for its disks.
    fn place(&self, node: usize) -> Vec<String> {
        // Any connection may take a port from 32768 on, before the daemon has started.
        let mut ports = (0..2000).map(|n| {
            format!(
                "127.0.0.1:{}",
                30_000 + (std::process::id() * 8 + node as u32 + n) % 2000
            )
        });
        let is_free = |port: &String| {
            std::net::UdpSocket::bind(port).is_ok() && std::net::TcpListener::bind(port).is_ok()
        };
        let port = ports.find(is_free).expect("a free port");
        let path = |name: &str| self.dir.join(format!("{name}{node}")).display().to_string();
        let places = [
            "--state-dir".into(),
            path("state"),
            "--control".into(),
            path("control"),
        ];

        ["--name".into(), format!("n{node}"), "--listen".into(), port]
            .into_iter()
            .chain(places)
            .collect()
    }

    /// Creates and starts a node, with or without a disk.
    #[track_caller]
    fn add(&self, node: usize, disk: Option<&str>) {
        let place = self.place(node);
        let token = if node == 1 {
            String::new()
        } else {
            self.pulsar(1, &["token"]).trim().to_owned()
        };
        let mut words = if node == 1 {
            vec!["init"]
        } else {
            vec!["join", &token]
        };
        words.extend(place.iter().map(String::as_str));
        words.extend(disk.into_iter().flat_map(|disk| ["--disk", disk]));
        words.push("--start");
        self.pulsar(node, &words);
    }

    /// Mounts the file system on a node.
    #[track_caller]
    fn mounted(&self, node: usize) -> PathBuf {
        let dir = self.mount(node);
        fs::create_dir_all(&dir).expect("a directory");
        self.pulsar(node, &["mount", "data", &dir.display().to_string()]);
        dir
    }

    /// Waits until a node reports that the cluster is healthy.
    #[track_caller]
    fn wait_well(&self, node: usize) {
        wait("all is well", || {
            self.try_pulsar(node, &["status", "-x"]).code == 0
        });
    }
}

#[track_caller]
fn wait(what: &str, is_so: impl Fn() -> bool) {
    let end = clock() + COMMAND_TIME;
    while !is_so() {
        assert!(clock() < end, "{LATE}timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        let nodes: Vec<usize> = (1..10)
            .filter(|node| self.dir.join(format!("n{node}.toml")).exists())
            .collect();
        for node in nodes {
            let _ = nix::mount::umount2(
                &self.mount(node),
                nix::mount::MntFlags::MNT_FORCE | nix::mount::MntFlags::MNT_DETACH,
            );
            let mut stop = Command::new(pulsar());
            stop.arg("--config")
                .arg(self.dir.join(format!("n{node}.toml")))
                .arg("stop");
            let _ = run(stop, COMMAND_TIME);
        }

        for device in &self.loops {
            let mut detach = Command::new("losetup");
            detach.args(["-d", device]);
            let _ = run(detach, COMMAND_TIME);
        }

        let mounted = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        if !mounted.contains(&format!("{}/", self.dir.display())) {
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// Writes an MBR partition table with one partition that extends to the end.
fn partition(image: &Path) {
    let sectors =
        u32::try_from(fs::metadata(image).expect("the image").len() / 512).expect("a small image");
    let mut table = [0; 512];
    table[446 + 4] = 0x83;
    table[446 + 8..446 + 12].copy_from_slice(&PARTITION_START.to_le_bytes());
    table[446 + 12..446 + 16].copy_from_slice(&(sectors - PARTITION_START).to_le_bytes());
    table[510..].copy_from_slice(&[0x55, 0xaa]);
    fs::OpenOptions::new()
        .write(true)
        .open(image)
        .and_then(|mut file| file.write_all(&table))
        .expect("a partition table");
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn disks_are_found_under_new_names() {
    let mut machines = Machines::new();
    let whole = machines.image("whole");
    let parted = machines.image("parted");
    partition(&parted);

    let first = machines.attach(&whole);
    let second = machines.attach(&parted);
    machines.add(1, Some(&first));
    machines.add(2, Some(&format!("{second}p1")));

    // The third node has no disk, and only provides a majority.
    machines.add(3, None);
    machines.pulsar(1, &["mkfs", "data"]);
    let contents: Vec<u8> = (0..3_000_000u32).map(|i| (i / 5) as u8).collect();
    let mut file = fs::File::create(machines.mounted(1).join("file")).expect("a file");
    file.write_all(&contents)
        .and_then(|()| file.sync_all())
        .expect("it is written");
    drop(file);
    assert!(fs::read(machines.mounted(2).join("file")).expect("the file exists") == contents);

    machines.wait_well(1);

    // Restart with the same device names.
    machines.pulsar(2, &["stop"]);
    machines.pulsar(2, &["start"]);
    machines.wait_well(1);

    // Restart with other device names. A disk's old name may now belong to another disk.
    for node in 1..=3 {
        machines.pulsar(node, &["stop"]);
    }
    machines.rename(&first, &whole);
    machines.rename(&second, &parted);
    for node in 1..=3 {
        machines.pulsar(node, &["start"]);
    }

    machines.wait_well(1);
    machines.wait_well(2);
    assert!(
        machines
            .pulsar(1, &["events"])
            .contains("its label was found there")
    );

    for node in 1..=2 {
        assert!(
            fs::read(machines.mount(node).join("file")).expect("the file exists") == contents,
            "n{node} reads wrong bytes"
        );
    }
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn disks_that_swap_names_keep_working() {
    let mut machines = Machines::new();
    let images = ["one", "two"].map(|name| machines.image(name));
    let devices = images.map(|image| machines.attach_apart(&image, 4000));
    machines.add(1, Some(&devices[0]));
    machines.pulsar(1, &["disk", "add", &devices[1]]);
    machines.pulsar(1, &["mkfs", "data", "--copies", "1"]);

    let file = machines.mounted(1).join("file");
    fs::write(&file, vec![7; 3_000_000]).expect("a file");
    machines.pulsar(1, &["stop"]);
    machines.replace_images(&[(&devices[0], "two"), (&devices[1], "one")]);
    machines.pulsar(1, &["start"]);
    wait("the file is there again", || {
        fs::read(&file).is_ok_and(|found| found == vec![7; 3_000_000])
    });
    assert!(
        !machines
            .pulsar(1, &["disk", "list", "--json"])
            .contains("\"missing\"")
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_new_device_displaces_no_renamed_disk() {
    let mut machines = Machines::new();
    let [disk, _] = ["disk", "ssd"].map(|name| machines.image(name));
    let old_name = machines.attach_apart(&disk, 4010);
    machines.add(1, Some(&old_name));
    machines.pulsar(1, &["stop"]);
    machines.replace_images(&[(&old_name, "ssd")]);
    let new_name = machines.attach(&disk);
    machines.pulsar(1, &["start"]);

    let lists = |name: &str| {
        let list = machines.pulsar(1, &["disk", "list"]);
        list.split_whitespace().any(|word| word == name)
    };
    wait("the list has the present name", || {
        lists(&new_name) && lists("ok")
    });
    machines.pulsar(1, &["disk", "front", "d1", &old_name]);
    machines.pulsar(1, &["restart"]);
    wait("the daemon has both halves", || {
        lists(&new_name) && lists(&old_name)
    });
}

/// A digest of a file's contents.
fn digest(path: &Path) -> String {
    sh(Path::new("/"), &format!("sha256sum <'{}'", path.display()))
}

/// `blkid` finds nothing on a device if it meets a bad sector, even far from the file system's own
/// signature.
#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_bad_sector_hides_no_file_system() {
    let mut machines = Machines::new();
    let image = machines.image("image");
    sh(&machines.dir, "mkfs.ext4 -q image");
    let bad = BadDisk::serve(&image);
    let disk = machines.attach(&bad.image());
    let place = machines.place(1);
    let mut init = vec!["init", "--disk", &disk];
    init.extend(place.iter().map(String::as_str));

    let blocks = fs::metadata(&image).expect("the image").len() / 4096;
    for block in [1024, blocks - 2] {
        bad.order("well");
        bad.order(&format!("sector {block}"));
        sh(&machines.dir, &format!("blockdev --flushbufs {disk}"));
        let refusal = machines.refused(1, &init);
        assert!(refusal.contains("add --overwrite"), "{refusal}");
    }
    machines.detach(&disk);
}

#[test]
#[ignore = "long: takes much processor time"]
fn disks_with_contents_are_refused_by_name() {
    let mut machines = Machines::new();
    let image = machines.image("image");
    let disk = machines.attach(&image);
    sh(&machines.dir, &format!("mkfs.ext4 -q -L backup {disk}"));

    let before = digest(&image);
    let place = machines.place(1);
    let init = |machines: &Machines, more: &[&str]| {
        let mut words = vec!["init"];
        words.extend(place.iter().map(String::as_str));
        words.extend(more);
        machines.try_pulsar(1, &words)
    };
    let refused = init(&machines, &["--disk", &disk]);

    assert!(
        refused.code != 0 && refused.errors.contains("ext4, named backup"),
        "{refused:?}"
    );

    // A disk that is in use must always be refused.
    let mounted = machines.mount(9);
    fs::create_dir_all(&mounted).expect("a directory");
    sh(&machines.dir, &format!("mount -o ro {disk} mnt9"));
    let refused = init(&machines, &["--disk", &disk, "--overwrite"]);
    sh(&machines.dir, "umount mnt9");
    assert!(
        refused.code != 0 && refused.errors.contains(&format!("{disk} is mounted at")),
        "{refused:?}"
    );

    for (wrong, hint) in [
        ("file", "file:100G"),
        ("file:5X", "'5X' is not a size"),
        ("none/file:1G", "there is no directory"),
        ("file:1M", "too small"),
    ] {
        let refused = init(&machines, &["--disk", wrong]);
        assert!(
            refused.code != 0 && refused.errors.contains(hint),
            "{wrong}: {refused:?}"
        );
    }

    sh(
        &machines.dir,
        "test ! -e n1.toml -a ! -e file -a ! -e state1/identity",
    );
    assert_eq!(digest(&image), before);

    // The same command succeeds after the failed attempts.
    let made = init(&machines, &["--disk", &disk, "--overwrite", "--start"]);
    assert_eq!(made.code, 0, "{made:?}");
    assert_ne!(digest(&image), before);
    let again = init(&machines, &["--disk", &disk, "--overwrite"]);
    assert!(
        again.code != 0 && again.errors.contains("already node n1 of cluster pulsar"),
        "{again:?}"
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_refused_command_adds_no_disk() {
    let machines = Machines::new();
    machines.add(1, Some("first:1G"));
    sh(
        &machines.dir,
        "cp n1.toml before; truncate -s 1G swap; mkswap -q swap; truncate -s 100M small",
    );
    assert!(
        machines
            .refused(1, &["disk", "add", "swap"])
            .contains("swap space")
    );
    assert!(
        machines
            .refused(1, &["disk", "add", "first"])
            .contains("already")
    );
    assert!(
        machines
            .refused(1, &["disk", "replace", "d1", "new:1G"])
            .contains("d1 works")
    );

    sh(&machines.dir, "cmp n1.toml before; test ! -e new");
    machines.pulsar(1, &["disk", "add", "swap", "--overwrite"]);
    machines.pulsar(1, &["disk", "add", "new", "--size", "200 MiB"]);
    machines.pulsar(1, &["disk", "add", "other:200m"]);
    assert!(
        fs::metadata(machines.dir.join("other"))
            .is_ok_and(|meta| std::os::unix::fs::MetadataExt::blocks(&meta) >= 200 << 11)
    );

    let disks = machines.pulsar(1, &["disk", "list", "--json"]);
    assert_eq!(disks.matches("\"node\"").count(), 4, "{disks}");

    assert!(
        machines.pulsar(1, &["disk", "list"]).contains("/other"),
        "each disk of the node is named by its path, too"
    );

    // Some blocks have their only copy on a disk that is missing. Only a reserved file system uses
    // every disk at once.
    machines.pulsar(1, &["mkfs", "data", "--copies", "1", "--reserve"]);
    machines.pulsar(1, &["stop"]);
    sh(&machines.dir, "cp n1.toml before; mv new away");
    machines.pulsar(1, &["start"]);
    wait("a disk is missing", || {
        machines
            .pulsar(1, &["disk", "list", "--json"])
            .contains("\"missing\"")
    });
    assert!(
        machines
            .refused(1, &["disk", "replace", "d3", "spare:1G"])
            .contains("only current copy")
    );

    sh(&machines.dir, "cmp n1.toml before; test ! -e spare");
    assert_eq!(
        machines
            .pulsar(1, &["disk", "list", "--json"])
            .matches("\"node\"")
            .count(),
        4
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_old_disks_have_large_sectors() {
    let mut machines = Machines::new();
    let image = machines.image("image");
    let device = machines.attach(&image);
    machines.add(1, Some(&device));
    machines.pulsar(1, &["mkfs", "data", "--copies", "1"]);
    machines.pulsar(1, &["stop"]);

    let other = machines.attach(&machines.image("other"));
    let enlarge = format!(
        "losetup --sector-size 16384 {device} && losetup --sector-size 16384 {other} || echo \
         unsupported"
    );
    if sh(&machines.dir, &enlarge).contains("unsupported") {
        return harness::skip("this kernel has no sectors above the page size");
    }

    machines.pulsar(1, &["start"]);
    sh(&machines.mounted(1), "echo text > file; sync file");
    assert!(
        machines
            .pulsar(1, &["events"])
            .contains("sectors of 16384 bytes")
    );
    assert!(
        machines
            .pulsar(1, &["disk", "list", "--json"])
            .contains("\"buffered\": true")
    );
    assert!(
        machines
            .refused(1, &["disk", "add", &other])
            .contains("sectors have 16384 bytes")
    );
}

fn space_of_image(machines: &Machines) -> u64 {
    let image = machines.dir.join("image").metadata().expect("the image");
    std::os::unix::fs::MetadataExt::blocks(&image) * 512
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_loop_device_keeps_its_reservation() {
    let mut machines = Machines::new();
    let image = machines.image("image");
    sh(&machines.dir, "fallocate -l 1G image");
    let device = machines.attach(&image);
    machines.add(1, Some(&device));
    assert!(space_of_image(&machines) >= 1 << 30);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Storage {
    Reserved,
    Thin,
    ThinWithoutDiscards,
}

/// Deletes a file system of 16 MiB on a loop device. Returns the space that its image had before.
fn delete_on_loop_device(storage: Storage) -> (Machines, u64) {
    let mut machines = Machines::new();
    let image = machines.dir.join("image");
    sh(&machines.dir, "truncate -s 200M image");
    let device = machines.attach(&image);
    if storage == Storage::Reserved {
        sh(&machines.dir, "fallocate -l 200M image");
    }
    machines.add(1, Some(&device));
    if storage == Storage::ThinWithoutDiscards {
        machines.pulsar(1, &["stop"]);
        sh(&machines.dir, "sed -i '1i discard = false' n1.toml");
        machines.pulsar(1, &["start"]);
    }

    machines.pulsar(1, &["mkfs", "data", "--copies", "1"]);
    sh(
        &machines.mounted(1),
        "dd if=/dev/urandom of=file bs=1M count=16 conv=fsync status=none",
    );
    sh(&machines.dir, "umount mnt1");

    let before = space_of_image(&machines);
    wait("the file system is deleted", || {
        machines
            .try_pulsar(1, &["fs", "delete", "data", "--yes"])
            .code
            == 0
    });

    let reserve_all = [
        "mkfs",
        "next",
        "--copies",
        "1",
        "--reserve",
        "--size",
        "128M",
    ];
    wait("the areas are cleared", || {
        machines.try_pulsar(1, &reserve_all).code == 0
    });
    (machines, before)
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_thin_devices_shrink() {
    // The device that shrinks comes last, so the discards of the others would be due earlier.
    let (reserved, _) = delete_on_loop_device(Storage::Reserved);
    let (spared, kept) = delete_on_loop_device(Storage::ThinWithoutDiscards);
    let (thin, before) = delete_on_loop_device(Storage::Thin);

    wait("the thin device shrinks", || {
        space_of_image(&thin) < before - (8 << 20)
    });
    assert!(space_of_image(&reserved) >= 200 << 20);
    assert!(space_of_image(&spared) >= kept);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn halves_meet_under_new_names() {
    let mut machines = Machines::new();
    let images = ["back", "ssd"].map(|name| machines.image(name));
    let back = machines.attach(&images[0]);
    let ssd = machines.attach(&images[1]);
    machines.add(1, None);
    machines.pulsar(1, &["disk", "add", &back, "--fast", &ssd]);
    machines.pulsar(1, &["fs", "create", "data", "--copies", "1"]);
    sh(&machines.mounted(1), "seq 100000 >numbers; sync numbers");

    machines.pulsar(1, &["stop", "--unmount"]);
    machines.rename(&back, &images[0]);
    let ssd = machines.rename(&ssd, &images[1]);
    machines.pulsar(1, &["start"]);
    sh(&machines.mounted(1), "seq 100000 | cmp numbers");
    assert!(machines.pulsar(1, &["disk", "list"]).contains(&ssd));
}
