//! The table of all problem codes. `pulsar explain` prints its rows, and
//! `docs/reference/problems.md` is generated from it.
//!
//! Invariant: scripts and alerts rely on the name of a code, so it never changes or goes.

use super::Severity;

/// The properties of a code.
#[derive(Clone, Copy, Debug)]
pub struct CodeInfo {
    /// Its section in the manual.
    pub topic: ProblemTopic,
    /// The usual severity of its problems. With `Ok`, they are always notes.
    pub severity: Severity,
    /// Whether a node outside the majority reports it.
    pub without_quorum: WithoutQuorum,
    /// Whether the report adds the models and serial numbers of the disks that a problem names.
    /// That would mislead where these disks must stay in the rack, like those of a failed SSD.
    pub names_drives: bool,
    /// Whether it is a note that gets events and alerts, as all problems do.
    pub is_announced_note: bool,
    /// Whether it sums up a longer time, so that its event need not wait until it has lasted.
    pub begins_at_once: bool,
    /// Whether one cause or one busy day can bring many of them, such as one for each quota.
    pub comes_in_numbers: bool,
    /// What it means, in Markdown. Links start from `docs/reference`.
    pub meaning: &'static str,
    /// What to do, likewise.
    pub remedy: &'static str,
}

/// The properties that a row may leave out.
const USUAL: CodeInfo = CodeInfo {
    topic: ProblemTopic::Nodes,
    severity: Severity::Warning,
    without_quorum: WithoutQuorum::LastKnown,
    names_drives: true,
    is_announced_note: false,
    begins_at_once: false,
    comes_in_numbers: false,
    meaning: "",
    remedy: "",
};

/// Says whether a node outside the majority reports a problem. Such a node has only its last known
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutQuorum {
    /// It does not, because the cluster may have finished that work since.
    Dropped,
    /// It does, unless a `Cause` shows that this state is worthless.
    LastKnown,
    /// It does, because the problem needs no configuration.
    Local,
    /// It does, and the problem shows that its configuration is outdated or empty.
    Cause,
}

/// The sections of the manual's page, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemTopic {
    /// Nodes and the daemon.
    Nodes,
    /// Network.
    Network,
    /// Disks.
    Disks,
    /// Redundancy and placement.
    Redundancy,
    /// Space and snapshots.
    Space,
    /// Lost or unreachable data.
    Losses,
    /// Second site.
    SecondSite,
    /// Mounts and programs.
    Mounts,
    /// Services.
    Services,
    /// Stores, checkpoints and troupes.
    Stores,
    /// Volumes for containers.
    Volumes,
}

impl ProblemTopic {
    /// The heading of the section.
    pub fn title(self) -> &'static str {
        match self {
            ProblemTopic::Nodes => "Nodes and the daemon",
            ProblemTopic::Network => "Network",
            ProblemTopic::Disks => "Disks",
            ProblemTopic::Redundancy => "Redundancy and placement",
            ProblemTopic::Space => "Space and snapshots",
            ProblemTopic::Losses => "Lost or unreachable data",
            ProblemTopic::SecondSite => "Second site",
            ProblemTopic::Mounts => "Mounts and programs",
            ProblemTopic::Services => "Services",
            ProblemTopic::Stores => "Stores, checkpoints and troupes",
            ProblemTopic::Volumes => "Volumes for containers",
        }
    }
}

macro_rules! problem_codes {
    ($($code:ident = $name:literal { $($property:ident: $value:expr,)* })*) => {
        /// The kind of a problem or a note.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemCode {
            $(#[doc = concat!("`", $name, "`")] $code,)*
        }

        impl ProblemCode {
            /// All codes, in the order of the table.
            pub const ALL: &[ProblemCode] = &[$(ProblemCode::$code,)*];

            /// The code as it is printed.
            pub fn name(self) -> &'static str {
                match self {
                    $(ProblemCode::$code => $name,)*
                }
            }

            /// Its row of the table.
            pub fn info(self) -> CodeInfo {
                match self {
                    $(ProblemCode::$code => CodeInfo { $($property: $value,)* ..USUAL },)*
                }
            }
        }
    };
}

impl ProblemCode {
    /// The code with this name, if this version knows it.
    pub fn named(name: &str) -> Option<ProblemCode> {
        let mut all = ProblemCode::ALL.iter().copied();
        all.find(|code| code.name() == name)
    }
}

problem_codes! {
    NodeDown = "node_down" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Warning,
        meaning: "A node is down, so its data is degraded: each of its blocks has one copy fewer.",
        remedy: "Start the node, or fix its network. If it is only cut off, do not restart any \
            other node until it is back, because it would then lose its unwritten changes. If it \
            is lost for good, run `pulsar node remove NAME`.",
    }
    NodeNeverUp = "node_never_up" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Warning,
        meaning: "A node has joined the cluster, but its daemon has never started.",
        remedy: "Run `pulsar start` on that node. Check that its port is open for UDP and TCP.",
    }
    NodeOutdated = "node_outdated" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Ok,
        meaning: "A note: a node runs an older version than another one. The cluster uses a new \
            feature only when all nodes have it, including a witness.",
        remedy: "[Upgrade](../operate/maintenance.md#upgrading) that node.",
    }
    NoTieBreaker = "no_tie_breaker" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Warning,
        meaning: "The cluster has two nodes. Only one of them votes, so the cluster stops when \
            that one fails.",
        remedy: "Let a third machine join as a witness. It needs no disk.",
    }
    FewVoters = "few_voters" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "Fewer than three nodes vote, so the loss of one voter would end the quorum.",
        remedy: "Start all nodes. They get their votes soon afterwards.",
    }
    CutOff = "cut_off" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        meaning: "This node has no quorum: it cannot reach the leader or a majority of the voters, \
            or a broken or lossy network path keeps it out. Its programs wait until it is back in \
            the cluster.",
        remedy: "Fix the network, or start the other nodes. If they have new addresses, run \
            `pulsar address`. If they are lost for good, stop the daemon and run `pulsar recover`.",
    }
    ColdStart = "cold_start" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        without_quorum: WithoutQuorum::Cause,
        meaning: "The running nodes cannot rule out that an absent node has newer data, so they \
            elect no leader, and programs wait. Either too few of the nodes that ran last are back \
            after a boot, or a node was restored from an image.",
        remedy: "Start the absent nodes. If you know that none of them has anything newer, run \
            `pulsar proceed`. [A cold start waits](../operate/recovery.md#a-cold-start-waits) \
            helps you to decide.",
    }
    Stalled = "stalled" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        meaning: "Some work has made no progress for 10 s: a program's call, a write, the \
            hand-over of a file to another node, a recovery or a resync. The problem names the \
            node, and what the work is waiting for. Slow progress is not a stall, and neither is \
            waiting for a file lock.",
        remedy: "The message lists what waits for what. Check the disk or node at the end of that \
            chain, and its network. If the chain ends at the layer `mirror`, check the disks of \
            all nodes. If nothing else is wrong, save the report of `pulsar doctor`, and run \
            `pulsar restart` on that node.",
    }
    ClockWrong = "clock_wrong" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Ok,
        meaning: "A note: the clock of a node has been more than 60 s away from the others for 10 \
            s. The node keeps working, but the files that it writes get wrong times. If the clocks \
            have no majority, schedules and expiries follow the earliest one.",
        remedy: "Correct the clock, and run NTP on all nodes.",
    }
    AlertFailing = "alert_failing" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Ok,
        meaning: "A note: a node has failed to deliver an [alert](../operate/monitoring.md#alerts) \
            or a ping. The note ends with its next delivery there, or after a day. It also comes \
            if the file with the destinations was damaged, and none is left.",
        remedy: "Correct the cause, and run `pulsar alert test`, which shows more of the error. \
            Each node must be able to deliver, because it may be the only one left.",
    }
    AlertsUndelivered = "alerts_undelivered" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Ok,
        is_announced_note: true,
        meaning: "A note, with an alert to the other destinations: a node has failed three times \
            in a row to deliver to a destination, and no other node has succeeded meanwhile. The \
            note ends with the next delivery there, or a day after the last attempt.",
        remedy: "Correct the cause, and run `pulsar alert test`. If the destination is gone for \
            good, remove it with `pulsar alert remove`.",
    }
    HookFailing = "hook_failing" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Ok,
        meaning: "A note: a [hook](../operate/monitoring.md#hooks) cannot run. It is not \
            executable, other users can change it, it lacks its interpreter or a command, or it \
            has hung.",
        remedy: "Correct the hook, or move it out of `hooks.d`.",
    }
    DaemonCrashing = "daemon_crashing" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Ok,
        is_announced_note: true,
        begins_at_once: true,
        meaning: "A note, with an alert: `pulsard` on a node has crashed, was killed or has lost \
            its machine at least three times, with less than an hour in between. The note ends an \
            hour after the last time.",
        remedy: "Read `journalctl -u pulsard` on that node. Check the kernel's log for a lack of \
            memory, and `last reboot` for resets of the machine.",
    }
    DaemonDown = "daemon_down" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        meaning: "`pulsard` is not running, or this machine is not a node.",
        remedy: "Run `pulsar start` if this is a node. Otherwise run the command on a node.",
    }
    DaemonSilent = "daemon_silent" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        meaning: "`pulsard` does not answer.",
        remedy: "Check the machine's load and `journalctl -u pulsard`, or ask another node.",
    }
    DaemonStarting = "daemon_starting" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        meaning: "`pulsard` is waiting for its disks or its address, replaying the logs of its \
            disks, or entering the cluster. After 15 s without a quorum, the code becomes \
            `cut_off`.",
        remedy: "Wait. `journalctl -u pulsard` shows what the daemon is doing.",
    }
    NotAllowed = "not_allowed" {
        topic: ProblemTopic::Nodes,
        severity: Severity::Bad,
        meaning: "This user may not send this request to the daemon.",
        remedy: "Run the command as root.",
    }
    PathBroken = "path_broken" {
        topic: ProblemTopic::Network,
        severity: Severity::Bad,
        meaning: "Two running nodes cannot reach each other. The cluster continues without one of \
            them after 3 to 7 s. It keeps a node that has the only current copy of some data, and \
            otherwise prefers good links, copies, mounts and services. A node that keeps dropping \
            out must wait longer each time, up to about 3 minutes.",
        remedy: "Check the firewalls, routes and MTU between the two nodes, for UDP and TCP in \
            both directions. The node then returns by itself.",
    }
    PathLossy = "path_lossy" {
        topic: ProblemTopic::Network,
        severity: Severity::Warning,
        meaning: "A network path loses at least 10 % of its packets, which slows all writers down. \
            The problem names the node that the bad paths have in common. From 30 % on, the \
            cluster continues without that node if it can.",
        remedy: "Check that node's cable, network card and switch port. The node then returns by \
            itself.",
    }
    PathMtu = "path_mtu" {
        topic: ProblemTopic::Network,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "A path drops large packets, as a switch port without jumbo frames does. The data \
            moves more slowly, over UDP.",
        remedy: "Give the network cards and the switch ports the same MTU. The data then returns \
            to TCP by itself.",
    }
    TcpBlocked = "tcp_blocked" {
        topic: ProblemTopic::Network,
        severity: Severity::Warning,
        meaning: "A node answers over UDP, but not over TCP. Data moves more slowly, and the \
            cluster notices a crash of that node later.",
        remedy: "Open the node's port for TCP.",
    }
    AddressGone = "address_gone" {
        topic: ProblemTopic::Network,
        severity: Severity::Bad,
        meaning: "This machine does not have the address in the setting `listen`.",
        remedy: "If the address has changed, run `pulsar address`. Otherwise bring the network up.",
    }
    DiskMissing = "disk_missing" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        meaning: "The daemon could not open a disk when it started, and runs without it.",
        remedy: "Connect the disk, and run `pulsar restart`. If the disk is missing from the \
            node's settings, run `pulsar disk adopt PATH`. The disk then gets only the changes \
            that it has missed.",
    }
    DiskNotOpened = "disk_not_opened" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Local,
        meaning: "The daemon cannot use a disk that is listed in its settings.",
        remedy: "Fix the cause that `pulsar status` names, and run `pulsar restart`.",
    }
    DiskSilent = "disk_silent" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        meaning: "A disk has not answered for 30 s (`disk_timeout_s`), or its storage has been \
            full for that long.",
        remedy: "If `pulsar status` also reports `no_room`, free some space on that storage. \
            Otherwise check the disk and the kernel's log. The cluster continues without the disk \
            until it works again. If the disk drops out again within an hour, it must work for a \
            minute before it returns, and twice as long each further time, up to an hour. A disk \
            with the last current copy of a block returns at once.",
    }
    DiskFaulted = "disk_faulted" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        meaning: "A disk has [failed or vanished](devices.md#how-devices-fail), and Pulsar no \
            longer uses it. Its data is degraded: each of its blocks has one copy fewer.",
        remedy: "If a cable or controller was at fault, fix it and run `pulsar restart`. If the \
            disk is broken, run `pulsar disk replace DISK PATH`.",
    }
    DiskUnconfirmed = "disk_unconfirmed" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        meaning: "A disk has failed the [test](devices.md#probes) of `pulsar status --probe`, or \
            has not answered it in time. As a note, it means that nothing has read or written the \
            disk for a day, so it may have died unnoticed.",
        remedy: "Do not stop any node until `pulsar status -x --probe` prints `all is well`.",
    }
    SsdFailed = "ssd_failed" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        names_drives: false,
        meaning: "An SSD has failed, hangs or is missing. It holds the logs and checksums of other \
            disks, their [fronts](../operate/ssds.md#a-fast-front), so these disks are out of \
            service too.",
        remedy: "Fix its connection, and run `pulsar restart`. If the SSD is broken, run `pulsar \
            disk replace-ssd DISK PATH`, where DISK is one of the affected disks and PATH is a new \
            SSD.",
    }
    DiskInMemory = "disk_in_memory" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "A disk is on tmpfs or on a RAM disk, so a reboot erases it. If all disks are, \
            this is only a note.",
        remedy: "Unless this is a trial, run `pulsar disk add PATH` on that node, and then `pulsar \
            disk remove DISK`.",
    }
    DiskEnlarged = "disk_enlarged" {
        topic: ProblemTopic::Disks,
        severity: Severity::Ok,
        meaning: "A note: a disk's device or file has space that the disk does not use.",
        remedy: "Run `pulsar disk grow DISK` on that node.",
    }
    DiskShrunk = "disk_shrunk" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        meaning: "A disk was restored from an image that was taken before the disk grew, so its \
            device is now too small for its copies.",
        remedy: "Enlarge the device to the size that it had, and run `pulsar restart` on that \
            node.",
    }
    DiskWorn = "disk_worn" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        meaning: "A disk has bad sectors that no write cures, as when a drive has run out of spare \
            sectors. Their blocks have one copy less than you have asked for.",
        remedy: "Add a new disk, and then remove the worn one with `pulsar disk remove`. If you \
            have mended another cause, such as a cable, a whole scrub ends the problem.",
    }
    ScrubOverdue = "scrub_overdue" {
        topic: ProblemTopic::Disks,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "A disk's [scrub](../operate/disks.md#the-scrub) is overdue by `scrub_days`, and \
            by at least a week. For a new or upgraded disk, the time counts from its first day. \
            Pausing the scrub, or `scrub_days = 0`, ends the warning.",
        remedy: "Run `pulsar scrub start`, and let it finish. `pulsar priority background` makes \
            it faster.",
    }
    ScrubPaused = "scrub_paused" {
        topic: ProblemTopic::Disks,
        severity: Severity::Ok,
        meaning: "A note: an administrator has paused the scrub.",
        remedy: "Run `pulsar scrub resume`.",
    }
    Resync = "resync" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        meaning: "The cluster is bringing outdated copies up to date. Until it has finished, the \
            data is degraded.",
        remedy: "Wait for the end before you stop another node. `pulsar status` shows the \
            progress.",
    }
    OneCopy = "one_copy" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        meaning: "A note: a file system has only one copy, so one failed disk can destroy it.",
        remedy: "If its data matters, run `pulsar fs set NAME copies=2`.",
    }
    CopiesLacking = "copies_lacking" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A file system has fewer copies than it should, and no other node has space for \
            the missing ones.",
        remedy: "Add a node with a disk, or run `pulsar disk add PATH` on a node that lacks space.",
    }
    Healing = "healing" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A note: the copies of a disk or a node are absent. It says when [other disks \
            stand in for them](../operate/healing.md), and how far that is.",
        remedy: "Bring the disk or the node back, or replace it. Before a long maintenance, run \
            `pulsar heal --after 8h`.",
    }
    HealIncomplete = "heal_incomplete" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "Some absent copies are overdue, but get no stand-in. Usually the other disks \
            [lack the space, or programs need it](../operate/healing.md#space).",
        remedy: "Bring the disk or the node back, or replace it. Or add a disk or remove files, \
            and the healing continues by itself.",
    }
    HealLacksSpace = "heal_lacks_space" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        is_announced_note: true,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A note, with an alert: if a node died, the other disks would [lack the \
            space](../operate/healing.md#space) to stand in for all its copies. It names the file \
            system that holds the most unused space. A cluster that has no node to heal onto, such \
            as one with two data nodes, gets no alert.",
        remedy: "Run `pulsar fs trim NAME`, remove files, or add disks. If the pool is meant to be \
            this full, run `pulsar alert mute heal_lacks_space`.",
    }
    HealStopped = "heal_stopped" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A note: [the self-healing](../operate/healing.md) is off, because an \
            administrator has stopped it, or has not started it after the upgrade.",
        remedy: "Run `pulsar heal start`, unless the disks lie on overcommitted thin storage.",
    }
    MoveWaits = "move_waits" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        names_drives: false,
        meaning: "A removal, a drain, a move or a lower `copies` cannot drop a copy yet. Some \
            blocks are damaged on all current copies, and an absent disk may still have them \
            intact. Or the only staying copy has bad sectors that a rewrite does not cure.",
        remedy: "Bring the absent disk or its node back. If it is lost for good, remove the node, \
            or replace or remove the disk. Replace or remove a disk with such sectors. The work \
            then ends by itself. If blocks were lost, [`pulsar fsck` names their \
            files](../operate/recovery.md#damage-on-every-copy).",
    }
    CopiesChecking = "copies_checking" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        meaning: "A note: before a move or a lower `copies` drops a copy, the cluster [verifies \
            the copies that stay](devices.md#copies-that-must-stay).",
        remedy: "Nothing.",
    }
    CopiesNotSpread = "copies_not_spread" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A file system should keep its copies in different racks (its `spread`), but some \
            are in the same one.",
        remedy: "If another rack has space, the copies move there by themselves. Otherwise add \
            disks there, or label more nodes.",
    }
    LabelMissing = "label_missing" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A node with disks lacks the label by which a file system spreads its copies, so \
            that file system avoids the node.",
        remedy: "Run `pulsar node label NODE rack=VALUE`.",
    }
    CopiesMisplaced = "copies_misplaced" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        meaning: "Some copies are outside [the class of disks](../operate/ssds.md#classes) that \
            their file system has chosen, because that class lacks space or nodes. They are safe, \
            but may be slower. New data goes there too while too few nodes or racks have a working \
            disk of the class.",
        remedy: "Bring back the nodes that are down, add disks of that class, or free some of its \
            space. The copies then move back by themselves. To use all disks instead, run `pulsar \
            fs set NAME class=any`.",
    }
    CopiesMoving = "copies_moving" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        meaning: "A note: copies are moving to the class of disks that their file system has \
            chosen.",
        remedy: "Nothing.",
    }
    StructuresSpilled = "structures_spilled" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Warning,
        meaning: "Some metadata (inodes and directories) is outside [its class of \
            disks](../operate/ssds.md#metadata-on-ssds), because that class lacks space or nodes.",
        remedy: "Add SSDs, or move another file system off them. The metadata then moves back by \
            itself.",
    }
    StructuresFull = "structures_full" {
        topic: ProblemTopic::Redundancy,
        severity: Severity::Ok,
        meaning: "A note: a file system has taken all the space that its limit or the pool allows. \
            When its space for metadata is full, new inodes are stored among the file data, and \
            stay there.",
        remedy: "Raise the limit, or add disks.",
    }
    FsFilling = "fs_filling" {
        topic: ProblemTopic::Space,
        severity: Severity::Ok,
        is_announced_note: true,
        meaning: "A note, with an alert: a file system is at least 90 % full. Once the node has \
            watched it for a few hours, the note says how many days the rest lasts at the pace of \
            the last week.",
        remedy: "Remove files, raise its limit, or add disks. If it is meant to be this full, run \
            `pulsar alert mute fs_filling NAME`.",
    }
    FsScattered = "fs_scattered" {
        topic: ProblemTopic::Space,
        severity: Severity::Ok,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A note: much free space of a file system lies between its files. Only that file \
            system can use it, and neither the others nor the healing.",
        remedy: "Run [`pulsar fs compact NAME`](../operate/space.md#compacting), unless the file \
            system will fill that space again.",
    }
    QuotaFull = "quota_full" {
        topic: ProblemTopic::Space,
        severity: Severity::Ok,
        without_quorum: WithoutQuorum::Dropped,
        is_announced_note: true,
        comes_in_numbers: true,
        meaning: "A note, with an alert: a user, a group, a directory or a volume has used at \
            least 99 % of its quota. Writes beyond the limit fail with `EDQUOT`.",
        remedy: "`pulsar quota list` shows the owner. Remove files, or raise the limit. Each \
            quota has its own alert. If it is meant to be full, run `pulsar alert mute quota_full \
            NAME` with a volume, `user:ID`, `group:ID`, a directory's path, or a whole file system.",
    }
    QuotaLost = "quota_lost" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A repair has dropped damaged quotas. So that nobody fills the file system \
            meanwhile, a directory that has lost its quota cannot grow, and its writes fail with \
            `EDQUOT`. Neither can a user or a group without a limit, except root, if the file \
            system has ever had limits of that kind.",
        remedy: "Set the missing limits again with `pulsar quota set`. Then run `pulsar quota ack \
            NAME`, which lets the accounts without a limit grow again.",
    }
    FsFull = "fs_full" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        meaning: "A file system has less than 1 % of its space left. The status then answers \"are \
            writes accepted?\" with no.",
        remedy: "Remove files, raise its limit, or add disks. If it has snapshots, they keep the \
            removed files, so you may have to delete some of them too. `pulsar snapshot list` \
            shows how much each one would free. Removed volumes keep their space too, until \
            `pulsar volume purge` deletes them.",
    }
    NoSpace = "no_room" {
        topic: ProblemTopic::Space,
        severity: Severity::Bad,
        without_quorum: WithoutQuorum::Local,
        meaning: "The local file system that holds a disk image or the state directory is full. \
            Writes that need space there wait. After 30 s the cluster continues without that disk, \
            if other disks with space have its data.",
        remedy: "Free some space there. The writes then continue, and the disk returns by itself.",
    }
    CannotSave = "cannot_save" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Local,
        meaning: "A node cannot write to its state directory: its system disk is full, read-only, \
            out of inodes, or hangs. The node does not count as a voter for \"can a node be \
            lost?\". It keeps serving, and [follows the others in \
            memory](devices.md#the-system-disk).",
        remedy: "Check that disk with `df`, `df -i` and `dmesg`, and do not stop another node \
            meanwhile. The node recovers by itself once it can write. Never delete anything in the \
            state directory. If an ext4 system disk has turned read-only, run `fsck` and reboot, \
            which keeps the node's vote.",
    }
    SystemDiskLow = "system_disk_low" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        meaning: "The file system that holds a node's state directory has less than 512 MiB and \
            less than 5 % free.",
        remedy: "Free some space there, before it becomes `cannot_save`.",
    }
    SystemDiskSlow = "system_disk_slow" {
        topic: ProblemTopic::Space,
        severity: Severity::Ok,
        without_quorum: WithoutQuorum::Local,
        meaning: "A note that a node's system disk has taken more than a second for each of its \
            last trial writes. The node [follows the others in \
            memory](devices.md#the-system-disk), so programs wait for it only while the cluster \
            needs its vote.",
        remedy: "Check the load and the health of that disk with `iostat -x` and `dmesg`.",
    }
    SnapshotsPaused = "snapshots_paused" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "The snapshot schedule of a file system has paused. It does so below 5 % of free \
            space, and at 250 snapshots. A schedule with `--path` also leaves out each directory \
            that is missing or has no quota.",
        remedy: "Delete snapshots, or add space. `pulsar snapshot list` shows what each one frees. \
            For a directory, restore it, set its quota, or remove its schedule.",
    }
    RestoreInterrupted = "restore_interrupted" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        meaning: "A restore has stopped before its end, because of Ctrl-C, an error or a crash, or \
            a file has failed for another reason than damage. Some files may be only partly \
            restored. Its snapshot and its `before-restore` snapshot cannot be deleted meanwhile.",
        remedy: "Run the restore again, for the path that `pulsar snapshot list` shows or for a \
            directory above it. To undo it, restore the `before-restore` snapshot of the first \
            attempt, which alone has the original state. Or accept the files as they are with \
            `pulsar snapshot ack FS@NAME`.",
    }
    DateInFuture = "date_in_future" {
        topic: ProblemTopic::Space,
        severity: Severity::Ok,
        meaning: "A note: the newest snapshot of a file system has a date in the future. Either \
            the clocks were ahead when it was taken, or they are behind now.",
        remedy: "Check `date` on the nodes. If it is right, the next snapshot ends the note.",
    }
    NotFormatted = "not_formatted" {
        topic: ProblemTopic::Space,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Dropped,
        meaning: "A `mkfs` did not finish.",
        remedy: "Run `mkfs.pulsarfs NAME` again.",
    }
    NoCurrentCopy = "no_current_copy" {
        topic: ProblemTopic::Losses,
        severity: Severity::Bad,
        meaning: "The newest copy of some blocks is only on nodes or disks that have failed. \
            Programs that need these blocks wait, and all others continue. `df` does not count the \
            free space there.",
        remedy: "Bring back the node or disk that `pulsar status` names. If it is lost for good, \
            you can continue with older data: run `pulsar disk remove DISK --accept-loss` or \
            `pulsar node remove NAME --accept-loss`.",
    }
    BlocksLost = "blocks_lost" {
        topic: ProblemTopic::Losses,
        severity: Severity::Bad,
        meaning: "A read, a scrub or a resync has found blocks that are damaged on every current \
            copy. Reading them fails with `EIO`. The problem stays on all nodes, even across \
            restarts, until no file and no snapshot contains these blocks.",
        remedy: "First bring back any absent node or disk, because it may have the blocks. `pulsar \
            fsck NAME` names the affected files and snapshots. Run it with `--repair`, and then \
            [restore or remove them](../operate/recovery.md#damage-on-every-copy). If `status` \
            offers older versions of the blocks, `pulsar fsck NAME --repair --accept-older` uses \
            them. To live with the loss, run `pulsar losses ack`.",
    }
    LossAcknowledged = "loss_acknowledged" {
        topic: ProblemTopic::Losses,
        severity: Severity::Ok,
        meaning: "A note: a file system still has lost blocks, and somebody has acknowledged that \
            with `pulsar losses ack`. Reading them fails with `EIO`.",
        remedy: "`pulsar fsck NAME` names the files and the snapshots. [Restore or remove \
            them](../operate/recovery.md#damage-on-every-copy) when you can.",
    }
    DataLost = "data_lost" {
        topic: ProblemTopic::Losses,
        severity: Severity::Warning,
        without_quorum: WithoutQuorum::Local,
        meaning: "Changes or locks of programs were lost. The cause is a crash, a cut-off or a \
            stop of a node, an administrator's `--accept-loss`, a restore of all copies from older \
            images, or [a damaged log](rescues.md#a-bad-sector-in-a-disks-log) on all copies. A \
            file can also lose [writes to a memory mapping](semantics.md#mappings), for example at \
            a full quota; that report ends when you remove or replace the file. \"Cannot tell\" \
            means that no write was undone, but [another node may have held a program's \
            lock](semantics.md#locks). The problem stays on all nodes, even across restarts.",
        remedy: "Run `pulsar losses`, kill the barred programs that it lists, and check or restore \
            its files. Then run `pulsar losses ack`.",
    }
    ProgramsBlocked = "programs_barred" {
        topic: ProblemTopic::Losses,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "Some programs have lost changes or locks, and would go on as if they still had \
            them. To prevent that, the node fails their calls with `EIO`: they are barred. The \
            problem names them with their systemd units. Other programs continue.",
        remedy: "Kill these programs with `SIGKILL`, and start them again. With the setting \
            `restart_units`, the daemon does that for you. In a shell, log in again, or put \
            `setsid -w` before a command. `pulsar losses` lists the processes and the files.",
    }
    CopiesDiverged = "copies_diverged" {
        topic: ProblemTopic::Losses,
        severity: Severity::Bad,
        meaning: "A disk that was restored from an image has been in use while a newer copy was \
            absent. Each side may now have writes that the other lacks, so the resync has stopped.",
        remedy: "Stop the programs, and copy what they have written since the restore to another \
            file system. Then choose a side with `pulsar fs resolve NAME --keep NODE`. `pulsar \
            status` names the nodes of both sides.",
    }
    RepairPending = "repair_pending" {
        topic: ProblemTopic::Losses,
        severity: Severity::Warning,
        meaning: "`--accept-loss` or a restored disk has set a part of a file system back to older \
            copies. That part takes no new data until the cluster has repaired the file system, so \
            programs wait if the rest has no space.",
        remedy: "Wait, and start or remove the nodes that `pulsar status` names. If `pulsar \
            status` reports that the repair fails, run `pulsar fsck NAME --repair`.",
    }
    StateLost = "state_lost" {
        topic: ProblemTopic::Losses,
        severity: Severity::Bad,
        without_quorum: WithoutQuorum::Cause,
        meaning: "On some nodes, the cluster's configuration (`raft.redb`) was lost, is damaged or \
            is older than the disks, and there is no quorum to admit them again. Or only this node \
            has an old file, and the leader's version is too old to update it.",
        remedy: "If `pulsar status` names only this node, upgrade the other nodes, or restart the \
            leader. Otherwise start all nodes. If the problem stays, run `pulsar stop`, `pulsar \
            recover --accept-loss` and `pulsar start` on the node that `pulsar status` names.",
    }
    ClusterSplit = "cluster_split" {
        topic: ProblemTopic::Losses,
        severity: Severity::Bad,
        without_quorum: WithoutQuorum::Cause,
        meaning: "The cluster has split into two sides with different histories, which ignore each \
            other. Either a restored machine has formed a quorum with a node that had missed the \
            same period, or `pulsar recover --accept-loss` was run on two nodes, or while the \
            other nodes had a quorum.",
        remedy: "Choose the side that stays, and copy the new files off the other. Stop all nodes \
            of that other side, and run `pulsar recover --rejoin --accept-loss` and `pulsar start` \
            on each. `pulsar status` names the steps for either choice.",
    }
    ConfigDiffers = "config_differs" {
        topic: ProblemTopic::Losses,
        severity: Severity::Bad,
        meaning: "Nodes have applied the same changes, but hold different configurations. Faulty \
            memory or a faulty disk has damaged one of them.",
        remedy: "Stop the node that `pulsar status` names, and check its hardware. Then run \
            `pulsar recover --rejoin --accept-loss` and `pulsar start` there.",
    }
    ReplicaLags = "replica_lags" {
        topic: ProblemTopic::SecondSite,
        severity: Severity::Warning,
        meaning: "The copy at a second site is not up to date. Its runs fail, its sending node is \
            gone, it was promoted, it is older than three of its intervals, or it lacks files, \
            owners or attributes. If you lost this site now, you would lose what the copy lacks.",
        remedy: "Run `pulsar replicate status`. Check the other site and its free space. If the \
            sending node was removed or reinstalled, repeat `pulsar replicate add`. After damage \
            or a loss, [copy back the files that this site \
            lacks](replication.md#when-a-site-is-damaged), and run `pulsar replicate verify FS \
            --repair`. A first run or a slow link may need a longer interval. If the copy was \
            promoted, [end the drill](../operate/second-site.md#a-drill), or [go \
            back](../operate/second-site.md#going-back) after a real failover.",
    }
    ReplicaSilent = "replica_silent" {
        topic: ProblemTopic::SecondSite,
        severity: Severity::Warning,
        meaning: "A replica has received nothing from its source for three intervals. Or you have \
            demoted a source, and its copy has not taken over, so both are read-only.",
        remedy: "Run `pulsar replicate status` at the source. If the runs have ended on purpose, \
            run `pulsar replicate retire FS` here. After a demotion, run `pulsar replicate \
            reverse` there, or `pulsar replicate promote` here.",
    }
    OverwrittenWork = "overwritten_work" {
        topic: ProblemTopic::SecondSite,
        severity: Severity::Ok,
        meaning: "A note: `pulsar replicate reverse` or a forced run has undone changes, and only \
            a snapshot still has them. That snapshot never expires.",
        remedy: "Copy what you need out of `.snapshots`, and run `pulsar snapshot delete FS@NAME`.",
    }
    DatabaseInUse = "database_in_use" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Ok,
        meaning: "A note: a program has waited for 10 s, because another node has [its \
            database](semantics.md#databases) open. Only one node at a time can open LMDB, or \
            SQLite in WAL mode.",
        remedy: "Close the database on that node, or run the program there. A reader or a backup \
            can use a snapshot. A Deployment needs `strategy: {type: Recreate}`.",
    }
    EventsNotRaised = "events_not_raised" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Ok,
        meaning: "A note: the file system has `events=on`, but a mount of this node raises no \
            `inotify` events for the changes of other nodes.",
        remedy: "Fix the cause that the message names. Until then, let the programs that watch \
            files there poll.",
    }
    EventsLate = "events_late" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Ok,
        meaning: "A note, shown for a minute: a mount of this node has raised an `inotify` event \
            over 10 s after the change. Either the node is catching up after an absence, or the \
            other nodes change watched files faster than it can follow.",
        remedy: "If the note stays, exclude the busiest directories from the watches on this node.",
    }
    EventsMissed = "events_missed" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Ok,
        meaning: "A note, shown for an hour: `inotify` on this node may have [missed \
            changes](semantics.md#events). The node fell too far behind a writer, or a daemon \
            ended while watched files changed. New files have then got their events, but removals \
            and some writes have not. Or a program was already using a new name, so its creation \
            or rename has raised only `IN_ATTRIB` and `IN_MODIFY`.",
        remedy: "Let the programs that watch there scan their directories again.",
    }
    MountDead = "mount_dead" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Bad,
        meaning: "A mount returns errors to all programs, and the daemon has failed to mount it \
            again. The problem says why, such as a lost root directory, or another file system \
            that covers the mount.",
        remedy: "Correct that cause. The daemon keeps trying, so the mount usually returns within \
            10 s. If you no longer need it, run `umount` on it.",
    }
    MountedTwice = "mounted_twice" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Ok,
        meaning: "A note: this node has [separate mounts](mounts.md#separate-mounts) of one file \
            system, each with its own cache. Their programs act like those of different nodes, and \
            `mv` of a file onto itself across two mounts removes the file.",
        remedy: "If programs use the same files through these mounts, keep one, and mount the \
            others again.",
    }
    NfsDelegations = "nfs_delegations" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Ok,
        meaning: "A note: the kernel's NFS server on this node exports a Pulsar mount while file \
            leases are enabled, and the daemon may not change that setting. It refuses the \
            server's opens, because clients with delegations would miss the changes and the locks \
            of other nodes. A daemon in a container cannot even do that.",
        remedy: "Set `fs.leases-enable = 0` on each node that can be [the \
            gateway](../operate/file-server.md#the-kernels-nfs-server). Then restart the NFS server.",
    }
    RequestTimeout = "request_timeout" {
        topic: ProblemTopic::Mounts,
        severity: Severity::Warning,
        meaning: "This node's kernel has a time limit for FUSE requests. It aborts a mount if a \
            call waits that long for the cluster or for a lock.",
        remedy: "Set `fs.fuse.default_request_timeout` and `fs.fuse.max_request_timeout` to 0. \
            Then unmount all mounts, and mount again.",
    }
    ServiceDown = "service_down" {
        topic: ProblemTopic::Services,
        severity: Severity::Bad,
        meaning: "A service should be running, but is not ready. It is starting, waits for a node \
            or for another service, has a process that cannot be killed, or has a checkpoint that \
            no node can restore.",
        remedy: "Run `pulsar ha status NAME`, which says why each node cannot run it. Often a node \
            lacks `pulsar allow`, or the mount.",
    }
    ServiceFailing = "service_failing" {
        topic: ProblemTopic::Services,
        severity: Severity::Bad,
        meaning: "A service has exited or failed its checks, and has not been ready since. As a \
            warning, it means that the service runs, but has failed more than twice, or fails its \
            check while its files wait for a disk. The cluster keeps trying, and forgets the \
            failures after 10 quiet minutes.",
        remedy: "Read `pulsar ha logs NAME`. Fix the cause, and run `pulsar ha restart NAME`.",
    }
    NoStandbyNode = "no_standby_node" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A service runs, but cannot fail over: no other node could take it, or passes the \
            [rehearsal](../workloads/services.md#where-a-service-runs) of its start.",
        remedy: "Prepare a second node. `pulsar ha status NAME` says what each one lacks.",
    }
    ServiceMaintenance = "service_maintenance" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A service is in [maintenance](../workloads/services.md#maintenance). Pulsar \
            neither checks nor restarts it.",
        remedy: "Run `pulsar ha maintenance NAME --cancel` after your work.",
    }
    UnitNotManaged = "unit_not_managed" {
        topic: ProblemTopic::Services,
        severity: Severity::Bad,
        meaning: "A node runs the systemd unit of a service, although Pulsar has not started it \
            there. Two servers could then change the same files, so Pulsar starts the service \
            nowhere meanwhile. The node kills the unit, unless the node has an older version or \
            does not allow root, the unit may be the node's [own \
            instance](semantics.md#a-nodes-own-instance-of-a-unit), or the service is unfenced.",
        remedy: "If the instance is the node's own, give it other files, and leave the node out \
            with `pulsar ha set NAME on=…`. Otherwise do not stop it cleanly, because a database \
            would then write into the files of the real server. If it still runs after a minute, \
            run `systemctl kill --signal=KILL UNIT` on that node. For an unfenced service, run \
            `pulsar ha stop NAME` first, and then stop the unit. Check the files afterwards.",
    }
    UnitNotGuarded = "unit_not_guarded" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A node lacks the systemd drop-in that keeps a service's unit from starting on \
            the wrong node. The node cannot write to `/etc/systemd/system`, does not allow root, \
            has an older version, or uses the unit for itself.",
        remedy: "Fix that, or leave the node out of the service's `on`. The node tries again every \
            10 s.",
    }
    ServiceOutsideWriter = "service_outside_writer" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A process has a file open for writing in a service's directories, and stopping \
            or moving the service would not end it. It has no terminal, and `su`, a login or \
            `systemd-run` has left it behind.",
        remedy: "If it is a second server, end it with `SIGKILL`, and check the files. Otherwise \
            let it finish, or give it a unit of its own.",
    }
    ServiceUnfenced = "service_unfenced" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A service's server is outside its control group, so Pulsar cannot stop it before \
            its successor starts. `pulsar ha add` would refuse this service.",
        remedy: "[Fix its command or its unit](../workloads/services.md#one-server-at-a-time), or \
            accept the risk with `unfenced = true`.",
    }
    AddressNotFree = "address_not_free" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A node has the IP address of a service in its own network settings, so clients \
            may reach the wrong machine.",
        remedy: "Remove the address on that node, and whatever has set it, such as keepalived.",
    }
    HookLate = "hook_late" {
        topic: ProblemTopic::Services,
        severity: Severity::Warning,
        meaning: "A hook for `service_started` has finished after another node had already started \
            the service. If the hook moves a cloud's IP address, that address may now point to the \
            wrong node. The warning ends with the next start, or after an hour.",
        remedy: "Move the address with \
            [`--before-start`](../workloads/services.md#what-a-service-needs) instead, and run \
            `pulsar ha restart NAME`.",
    }
    ShareNotServed = "share_not_served" {
        topic: ProblemTopic::Services,
        severity: Severity::Bad,
        meaning: "The server of a [share](../operate/file-server.md) runs, but does not serve this \
            share. Its node asks it every five seconds. Often the directory is gone: a share \
            follows it through a rename, but never takes another directory at the same path, not \
            even one that a restore has made anew.",
        remedy: "If the directory is gone, run `pulsar share remove NAME`, and add the share \
            again. Its NFS clients must then mount it again. Otherwise look for the cause in \
            `pulsar ha logs SERVICE`, and run `pulsar ha reload SERVICE`.",
    }
    CheckpointFailing = "checkpoint_failing" {
        topic: ProblemTopic::Stores,
        severity: Severity::Bad,
        meaning: "A service with `--keep` or `--hold` runs, but its last checkpoint has failed or \
            is overdue. A failure would lose its work since the last one. With `--hold`, its \
            clients get no answer.",
        remedy: "Remove the obstacle that the message names. Often the program writes a file \
            outside `--dir`, or the pool is full.",
    }
    KvDown = "kv_down" {
        topic: ProblemTopic::Stores,
        severity: Severity::Bad,
        meaning: "A partition of a key-value store runs on no node, or its node is still reading \
            the log. Its clients wait.",
        remedy: "Run `pulsar kv status NAME`, which says why each node cannot run it. Often a node \
            lacks `pulsar allow --add nobody`.",
    }
    KvFull = "kv_full" {
        topic: ProblemTopic::Stores,
        severity: Severity::Bad,
        meaning: "A partition has reached its share of `max_memory`, or the pool is full. Writes \
            return `OOM`.",
        remedy: "Delete keys, raise `max_memory` with `pulsar apply`, or add a disk.",
    }
    KvTooLarge = "kv_too_large" {
        topic: ProblemTopic::Stores,
        severity: Severity::Warning,
        meaning: "The partitions on one node may take more memory than the machine has. The kernel \
            would then kill the daemon.",
        remedy: "Lower `max_memory` with `pulsar apply`.",
    }
    NotListening = "not_listening" {
        topic: ProblemTopic::Stores,
        severity: Severity::Bad,
        meaning: "A node cannot listen on the port of a store or a troupe. Its clients reach \
            another program, or none.",
        remedy: "Stop the program that has the port, or choose another port with `pulsar apply`.",
    }
    TroupeDegraded = "troupe_degraded" {
        topic: ProblemTopic::Stores,
        severity: Severity::Bad,
        meaning: "A member of a troupe (a replica set) is absent, or is being rebuilt. The callers \
            wait if no majority is left, or if no replay of the log gives the stored replies.",
        remedy: "Run `pulsar troupe status NAME` and `pulsar troupe logs NAME`. The member of a \
            dead node needs another node that can run it.",
    }
    TroupeFull = "troupe_full" {
        topic: ProblemTopic::Stores,
        severity: Severity::Bad,
        meaning: "The log of a troupe has reached 80 % of `max_log`, or has no limit and more than \
            256 MiB. At the limit, new calls fail.",
        remedy: "Set a larger `max_log` with `pulsar apply`. Only `pulsar troupe remove` frees a \
            log.",
    }
    TroupeDiverging = "troupe_diverging" {
        topic: ProblemTopic::Stores,
        severity: Severity::Warning,
        meaning: "The members of a troupe have disagreed three times in 10 minutes. Or a trial \
            instance or a new program gives different replies to the old calls.",
        remedy: "If `pulsar events` names a member that is always wrong, check its machine. \
            Otherwise remove clocks and random numbers from the program.",
    }
    DriverDown = "driver_down" {
        topic: ProblemTopic::Volumes,
        severity: Severity::Warning,
        meaning: "Docker or Kubernetes is enabled, but a node's [volume \
            driver](../workloads/docker.md) does not run, or fails. Running containers keep their \
            volumes, but new containers get none on that node.",
        remedy: "Fix the cause that the message names. The node keeps trying. `journalctl -u \
            pulsar-volumes` has the driver's log.",
    }
    VolumeBroken = "volume_broken" {
        topic: ProblemTopic::Volumes,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "Containers get errors from a volume, and the driver cannot fix that. Another \
            node has taken the volume, or the volume forbids restarts.",
        remedy: "Stop or restart these containers.",
    }
    VolumeOverSize = "volume_over_size" {
        topic: ProblemTopic::Volumes,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "A volume has more bytes or files than its size allows, for example after a \
            restore. No file there can grow.",
        remedy: "Run `pulsar volume resize`, or remove files.",
    }
    VolumeWithoutQuota = "volume_without_quota" {
        topic: ProblemTopic::Volumes,
        severity: Severity::Warning,
        comes_in_numbers: true,
        meaning: "A volume has a size, but no quota enforces it. It came from a replica or a \
            backup, or somebody has removed its quota.",
        remedy: "Its next container sets the quota. `pulsar volume list` prints a command that \
            does so at once.",
    }
    VolumesTooLarge = "volumes_too_large" {
        topic: ProblemTopic::Volumes,
        severity: Severity::Warning,
        meaning: "The sizes of the volumes add up to more than their file system can hold, and it \
            is over 80 % full. A size reserves nothing, so a write can fail before its volume is \
            full.",
        remedy: "Add a disk in time, or run `pulsar volume resize`.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_is_unique_and_explained() {
        for code in ProblemCode::ALL {
            assert_eq!(ProblemCode::named(code.name()), Some(*code));
            let info = code.info();
            assert!(info.meaning.ends_with('.'), "{code:?}");
            assert!(info.remedy.ends_with('.'), "{code:?}");
            let is_called_note = info.meaning.starts_with("A note");
            assert_eq!(is_called_note, info.severity == Severity::Ok, "{code:?}");
        }
    }
}
