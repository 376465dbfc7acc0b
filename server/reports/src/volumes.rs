//! The orders and the reports that concern volumes and their drivers.

use super::size::human;
use super::status::{Problem, ProblemCode, Status};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The file system of all volumes that name no other one.
pub const FS_NAME: &str = "pulsar.volumes";
/// The settings with this prefix name the other file systems that have volumes.
pub const FS_KEY: &str = "filesystem.";
/// The settings with this prefix are options. A setting with neither prefix enables a part of the
/// driver.
pub const OPTION_KEY: &str = "option.";

/// The directory of a file system that holds its volumes.
pub const TOP: &str = "/volumes/";
/// The most volumes that one problem names.
const NAMED_MAX: usize = 5;
/// Claims usually ask for far more than they use. Their sizes matter only above this use.
const SHORT_PERCENT: u64 = 80;

/// Whether a volume can have this name.
pub fn is_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// The volume whose files have this path.
pub fn name_in(path: &str) -> Option<&str> {
    path.strip_prefix(TOP)?
        .strip_suffix("/data")
        .filter(|name| is_name(name))
}

/// The file that describes the volume with this path in it, if there is such a volume.
pub fn description_above(path: &str) -> Option<String> {
    let name = path.strip_prefix(TOP)?.split('/').next()?;
    Some(format!("{TOP}{name}/volume.json"))
}

/// Whether a path lies in a volume that Docker or Kubernetes has removed.
pub fn is_removed(path: &str) -> bool {
    path.strip_prefix(TOP)
        .is_some_and(|rest| rest.starts_with(".removed-"))
}

/// A value that no log and no error may show. The setting for Kubernetes has a token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret<T>(pub T);

impl<T> std::fmt::Debug for Secret<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

/// An order of a command or of the driver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeOrder {
    /// Report the settings that all nodes share.
    Settings,
    /// Change or remove one.
    Set(String, Secret<Option<String>>),
    /// Report whether a file system exists.
    Exists(String),
    /// Create [`FS_NAME`], unless it exists.
    MakeFilesystem,
    /// Report the drivers of all nodes.
    Drivers,
    /// Note that this node's driver runs.
    Report(DriverReport),
    /// Add an event, which may report a problem.
    Event(bool, String),
    /// Report the volumes in the file systems that have come from another site.
    Copies,
    /// Report the mounts of a volume's path. It has the names of the file system and the volume.
    Mounts(String, String),
    /// Report the date of the cluster.
    Date,
    /// Report the running time of all removed volumes of a file system. Each has a number.
    TimeRemoved(String, Vec<u64>),
    /// Report whether some mirrors of a file system are missing from its free space.
    IsSpacePartial(String),
}

/// The result of a [`VolumeOrder`] that reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeAnswer {
    /// The settings, by their keys.
    Settings(Secret<BTreeMap<String, String>>),
    /// Whether the file system exists.
    Exists(bool),
    /// One entry for each node.
    Drivers(Vec<DriverStatus>),
    /// One entry for each such file system that has volumes.
    Copies(Vec<CopiedVolumes>),
    /// Each mount point with its node.
    Mounts(Vec<String>),
    /// The seconds since 1970.
    Date(u64),
    /// The seconds for each of the removed volumes, in their order.
    RunningTimes(Vec<u64>),
    /// Whether some mirrors have not told their free space.
    IsSpacePartial(bool),
}

/// The volumes in a present or former replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedVolumes {
    /// The name of the file system.
    pub fs: String,
    /// Whether programs can change it.
    pub is_promoted: bool,
    /// The names of its volumes.
    pub names: Vec<String>,
}

/// The state of the service for one product.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DriverPart {
    /// Why it does not work.
    pub trouble: Option<String>,
    /// Whether the machine lacks the product.
    pub is_idle: bool,
    /// Whether containers have volumes through it.
    pub is_used: bool,
}

/// The state of one node's driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DriverReport {
    /// Why it does not run.
    pub absence: Option<String>,
    /// Its parts, by their names.
    pub parts: BTreeMap<String, DriverPart>,
    /// A sentence for each volume whose containers get errors.
    pub broken: Vec<String>,
    /// The volume of each of these sentences, unless it concerns all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub broken_volumes: Vec<Option<String>>,
}

/// The last report of a node's driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverStatus {
    /// The node's name.
    pub node: String,
    /// Whether the node is up.
    pub is_up: bool,
    /// The state of its driver.
    #[serde(flatten)]
    pub report: DriverReport,
}

/// The state of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// The name of its file system.
    pub fs: String,
    /// Its name there.
    pub name: String,
    /// The space of its files, about 10 s ago. Only a quota counts that.
    pub used_bytes: Option<u64>,
    /// The limit on that space.
    pub size_bytes: Option<u64>,
    /// The nodes that have a tenancy.
    pub nodes: Vec<String>,
    /// Whether it has more bytes or more files than its size allows, as after a restore.
    #[serde(default)]
    pub is_over_size: bool,
    /// Whether programs can change it, and no quota enforces the size in its description.
    #[serde(default)]
    pub lacks_limit: bool,
}

/// A volume as the commands take it.
pub fn full_name(fs: &str, name: &str) -> String {
    if fs == FS_NAME {
        name.into()
    } else {
        format!("{fs}:{name}")
    }
}

/// Gives a problem one member for each of these volumes. `trouble` ends their sentences.
fn with_members<'a>(
    mut problem: Problem,
    volumes: impl Iterator<Item = &'a VolumeStatus>,
    trouble: &str,
) -> Problem {
    for VolumeStatus { fs, name, .. } in volumes {
        let what = format!("volume {} {trouble}", full_name(fs, name));
        let member = problem.member(what).of_fs(fs).of_item(name);
        problem.members.push(member);
    }
    problem
}

/// Names the first volumes that have a problem. Returns `None` if there is none.
fn named(volumes: &[VolumeStatus], has_problem: fn(&VolumeStatus) -> bool) -> Option<String> {
    let mut all = volumes.iter().filter(|volume| has_problem(volume));
    let name = |volume: &VolumeStatus| full_name(&volume.fs, &volume.name);
    let first = Vec::from_iter(all.by_ref().take(NAMED_MAX).map(name)).join(", ");
    match all.count() {
        0 => Some(first).filter(|first| !first.is_empty()),
        more => Some(format!("{first} and {more} more")),
    }
}

/// Adds the volumes and the drivers to a report, with their problems.
pub fn add_to(status: &mut Status, volumes: Vec<VolumeStatus>, drivers: Vec<DriverStatus>) {
    // A node that is down has a problem of its own.
    for driver in drivers.iter().filter(|driver| driver.is_up) {
        add_driver_problems(driver, &mut status.problems);
    }
    add_size_problems(status, &volumes);
    status
        .problems
        .sort_by_key(|problem| std::cmp::Reverse(problem.level));

    status.volumes = volumes;
    status.drivers = drivers;
}

fn add_driver_problems(driver: &DriverStatus, problems: &mut Vec<Problem>) {
    let DriverStatus { node, report, .. } = driver;
    let see_log = format!(
        "on {node}, see 'journalctl -u pulsar-volumes', or volumes.log in the state directory"
    );
    if let Some(why) = &report.absence {
        let what = format!("the driver of the volumes does not run on {node}: {why}");
        problems.push(Problem::new(ProblemCode::DriverDown, what, &*see_log).of_node(node));
    }

    for (name, part) in &report.parts {
        if let Some(why) = &part.trouble {
            let what = format!("the driver for {name} fails on {node}: {why}");
            let problem = Problem::new(ProblemCode::DriverDown, what, &*see_log);
            problems.push(problem.of_node(node).of_item(name));
        }
    }

    for (index, trouble) in report.broken.iter().enumerate() {
        let what = format!("on {node}, {trouble}");
        let action = format!("stop or restart these containers on {node}");
        let mut problem = Problem::new(ProblemCode::VolumeBroken, what, action).of_node(node);
        problem.subject.item = match report.broken_volumes.get(index) {
            Some(volume) => volume.clone(),
            None => broken_volume(trouble).map(String::from),
        };
        problems.push(problem);
    }
}

// Window rc.4: its driver names the volume only in the sentence.
fn broken_volume(trouble: &str) -> Option<&str> {
    let (_, rest) = trouble.split_once(" of ")?;
    rest.split([' ', ',']).next()
}

fn add_size_problems(status: &mut Status, volumes: &[VolumeStatus]) {
    let problems = &mut status.problems;
    for fs in &status.filesystems {
        let sum = volumes
            .iter()
            .filter(|volume| volume.fs == fs.name)
            .filter_map(|volume| volume.size_bytes)
            .fold(0, u64::saturating_add);
        let plenty_bytes = fs.size_bytes / 100 * SHORT_PERCENT;
        let is_short = fs.used_bytes.is_some_and(|used| used > plenty_bytes);
        if is_short && sum > fs.size_bytes {
            let name = &fs.name;
            let sum = human(sum);
            let size = human(fs.size_bytes);
            let what =
                format!("the volumes of {name} may grow to {sum}, but it can hold only {size}");
            let action = "add a disk before they fill, or lower a size with 'pulsar volume resize'";
            problems.push(Problem::new(ProblemCode::VolumesTooLarge, what, action).of_fs(name));
        }
    }

    if let Some(names) = named(volumes, |volume| volume.is_over_size) {
        let what = format!("these volumes are over their size, so no file there can grow: {names}");
        let action = "raise the size with 'pulsar volume resize', or remove files";
        let problem = Problem::new(ProblemCode::VolumeOverSize, what, action);
        let members = volumes.iter().filter(|volume| volume.is_over_size);
        problems.push(with_members(problem, members, "is over its size"));
    }

    if let Some(names) = named(volumes, |volume| volume.lacks_limit) {
        let what = format!("these volumes have a size, but no quota that enforces it: {names}");
        let action = "start their containers, which sets it, or run the commands that 'pulsar \
                      volume list' prints";
        let problem = Problem::new(ProblemCode::VolumeWithoutQuota, what, action);
        let members = volumes.iter().filter(|volume| volume.lacks_limit);
        problems.push(with_members(
            problem,
            members,
            "has a size, but no quota that enforces it",
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{Facts, SpaceUse, assess};
    use crate::testing::{facts, three, view};

    #[test]
    fn volumes_and_drivers_have_problems() {
        let codes = |sizes: [u64; 2], used_bytes, is_up, report| {
            let space = [(
                "data".into(),
                SpaceUse {
                    size_bytes: 1000,
                    used_bytes,
                    away_bytes: 0,
                },
            )]
            .into();
            let mut status = assess(&view(three()), &Facts { space, ..facts() });
            let volumes = sizes.map(|size| VolumeStatus {
                fs: "data".into(),
                size_bytes: Some(size),
                ..VolumeStatus::default()
            });
            add_to(
                &mut status,
                volumes.into(),
                vec![DriverStatus {
                    node: "n2".into(),
                    is_up,
                    report,
                }],
            );
            Vec::from_iter(
                status
                    .problems
                    .into_iter()
                    .map(|problem| problem.code_name().to_owned()),
            )
        };

        let bad = DriverReport {
            absence: Some("why".into()),
            broken: vec!["what".into()],
            broken_volumes: vec![None],
            ..DriverReport::default()
        };
        assert!(codes([2, u64::MAX], 800, false, bad.clone()).is_empty());
        assert!(codes([500, 500], 801, false, bad.clone()).is_empty());
        assert_eq!(
            codes([2, u64::MAX], 801, true, bad),
            ["driver_down", "volume_broken", "volumes_too_large"]
        );
    }

    #[test]
    fn volumes_beyond_their_limits_are_named() {
        let volume = |number: usize| {
            let fs = if number == 0 { "fast" } else { FS_NAME }.into();
            let name = format!("v{number}");
            VolumeStatus {
                fs,
                name,
                is_over_size: number == 0,
                lacks_limit: number > 1,
                ..VolumeStatus::default()
            }
        };

        let mut status = assess(&view(three()), &facts());
        add_to(&mut status, (0..9).map(volume).collect(), Vec::new());
        let problems = Vec::from_iter(
            status
                .problems
                .iter()
                .map(|own| (own.code_name(), own.what.split_once(": ").unwrap().1)),
        );
        assert_eq!(
            problems,
            [
                ("volume_over_size", "fast:v0"),
                ("volume_without_quota", "v2, v3, v4, v5, v6 and 2 more")
            ]
        );
    }

    #[test]
    fn only_the_socket_gets_the_token() {
        let order: VolumeOrder = serde_json::from_str(r#"{"set":["kubernetes","TOKEN"]}"#).unwrap();
        let answer: VolumeAnswer =
            serde_json::from_str(r#"{"settings":{"kubernetes":"TOKEN"}}"#).unwrap();
        assert!(!format!("{order:?} {answer:?}").contains("TOKEN"));
        assert_eq!(
            serde_json::to_string(&(order, answer))
                .unwrap()
                .matches("TOKEN")
                .count(),
            2
        );
    }
}
