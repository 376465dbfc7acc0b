//! The keys of the status and of the events that all users may read.
//!
//! Add a key only if its value can be no path within a file system, no quoted error, and no name
//! or usage of a user. The metrics and the page see only these keys.

use super::{Nested, PublicKeys};

/// The status.
pub const STATUS: PublicKeys = PublicKeys::plain(
    "schema_version cluster node current epoch recovered leader raw_bytes raw_free_bytes \
     dirty_bytes cached_bytes cache_limit_bytes cached_tag_bytes heap_bytes uptime_s \
     stalled_s page",
)
.with(&[
    Nested(
        "data_safe can_lose_node writes_accepted can_heal_node",
        &ANSWER,
    ),
    Nested("can_lose_domain", &ANSWERS),
    Nested("problems notes", &PROBLEM),
    Nested("nodes", &NODE),
    Nested("disks", &DISK),
    Nested("mirrors", &MIRROR),
    Nested("filesystems", &FS),
    Nested("services", &SERVICE),
    Nested("volumes", &VOLUME),
    Nested("drivers", &DRIVER),
    Nested("barred", &BLOCKED),
    Nested("resync", &RESYNC),
    Nested("healing", &HEALING),
    Nested("classes", &CLASS),
    Nested("mounts", &MOUNT),
]);

/// An event that has passed [`super::event`].
pub const EVENT: PublicKeys =
    PublicKeys::plain("seq time_ms epoch kind bad text plain_text service mount_point")
        .with(&[Nested("problem", &PROBLEM)]);

const ANSWER: PublicKeys = PublicKeys::plain("level text plain_text");

const ANSWERS: PublicKeys = PublicKeys::plain("").with(&[Nested("*", &ANSWER)]);

const PROBLEM: PublicKeys =
    PublicKeys::plain("code level what action plain_what plain_action disks since_s")
        .with(&[Nested("subject", &SUBJECT)]);

const SUBJECT: PublicKeys = PublicKeys::plain("nodes disk fs service item");

const NODE: PublicKeys = PublicKeys::plain(
    "id name addr up down_since_s down_earlier voter leader incarnation leaving drain standby \
     loss_percent version commit",
)
.with(&[Nested("labels", &LABELS)]);

const LABELS: PublicKeys = PublicKeys::plain("*");

const DISK: PublicKeys = PublicKeys::plain(
    "id node uuid size_bytes used_bytes state leaving drain class path front scrub_age_s \
     scrub_overdue scrub_paused worn_blocks buffered idle_s",
)
.with(&[
    Nested("drive", &DRIVE),
    Nested("ssd", &SSD),
    Nested("errors", &ERRORS),
]);

const DRIVE: PublicKeys = PublicKeys::plain("model serial");

const SSD: PublicKeys =
    PublicKeys::plain("path size_bytes used_bytes").with(&[Nested("drive", &DRIVE)]);

const ERRORS: PublicKeys = PublicKeys::plain("read write damaged");

const MIRROR: PublicKeys =
    PublicKeys::plain("id fs size_bytes for_structures").with(&[Nested("copies", &COPY)]);

const COPY: PublicKeys = PublicKeys::plain("disk node state reachable stand_in");

const FS: PublicKeys = PublicKeys::plain(
    "name copies formatted size_bytes used_bytes taken_bytes reserved limit_bytes reserve_bytes \
     spread class structures events shared_mappings always_cached portable_inodes",
)
.with(&[Nested("snapshots", &SNAPSHOTS)]);

const SNAPSHOTS: PublicKeys = PublicKeys::plain("count age_s role received_s").with(&[
    Nested("schedule paused_schedule", &SCHEDULE),
    Nested("replicas", &REPLICA),
    Nested("scopes", &SCOPE),
    Nested("scoped_schedules", &SCOPED_SCHEDULE),
]);

const SCHEDULE: PublicKeys = PublicKeys::plain("hourly daily weekly monthly deletes_when_full");

const REPLICA: PublicKeys =
    PublicKeys::plain("target lag_s state lacks_uncounted").with(&[Nested("lacks", &LACKS)]);

const LACKS: PublicKeys = PublicKeys::plain("files owners attributes differences");

const SCOPE: PublicKeys = PublicKeys::plain("count age_s").emptying("paths");

const SCOPED_SCHEDULE: PublicKeys = PublicKeys::plain("is_paused")
    .with(&[Nested("schedule", &SCHEDULE)])
    .emptying("paths");

const SERVICE: PublicKeys = PublicKeys::plain(
    "name state node term reason awaits_promotion seat addresses starts kind fs more_fs \
     listen checkpoint_at calls disagreements log_bytes max_log_bytes",
)
.with(&[
    Nested("members", &MEMBER),
    Nested("partitions", &PARTITION),
    Nested("problems", &PROBLEM),
])
.emptying("ineligible");

const MEMBER: PublicKeys = PublicKeys::plain("node state applied");

const PARTITION: PublicKeys = PublicKeys::plain("seat state node term keys bytes max_bytes");

const VOLUME: PublicKeys =
    PublicKeys::plain("fs name used_bytes size_bytes nodes is_over_size lacks_limit");

const DRIVER: PublicKeys =
    PublicKeys::plain("node is_up absence").with(&[Nested("parts", &DRIVER_PARTS)]);

const DRIVER_PARTS: PublicKeys = PublicKeys::plain("").with(&[Nested("*", &DRIVER_PART)]);

const DRIVER_PART: PublicKeys = PublicKeys::plain("trouble is_idle is_used");

const BLOCKED: PublicKeys = PublicKeys::plain("node fs unit command pid processes reason");

const RESYNC: PublicKeys =
    PublicKeys::plain("mirror disk left_bytes done_bytes scanned_bytes rate_bytes_s eta_s");

const HEALING: PublicKeys = PublicKeys::plain("enabled wait_s")
    .with(&[Nested("absent", &ABSENT), Nested("stand_ins", &STAND_IN)]);

const ABSENT: PublicKeys = PublicKeys::plain(
    "id node away_s due_in_s healed_bytes filling_bytes waiting_bytes unhealed_bytes",
)
.with(&[Nested("hindrances", &HINDRANCE)]);

const HINDRANCE: PublicKeys = PublicKeys::plain("reason size_bytes");

const STAND_IN: PublicKeys = PublicKeys::plain("id node size_bytes current_bytes");

const CLASS: PublicKeys = PublicKeys::plain("class disks size_bytes used_bytes misplaced_bytes")
    .with(&[Nested("can_heal_node", &ANSWER)]);

const MOUNT: PublicKeys =
    PublicKeys::plain("fs dir is_outdated is_dirsync hides_files_in dead_binds")
        .with(&[Nested("events", &MOUNT_EVENTS)]);

const MOUNT_EVENTS: PublicKeys = PublicKeys::plain("gaps last_gap_at last_late_at obstacle");
