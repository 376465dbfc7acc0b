//! Finds the schedules and the copies at other sites that have fallen behind.

use super::{Facts, Problem, ProblemCode, Severity};
use crate::preview::show_time;
use crate::replicas::{
    Health, ReplicaState, advise_on_silence, awaited_successor, explain_promotion,
    explain_stranding, is_stranded, lag, silence_s, stored_commands,
};
use crate::rules::date::Now;
use crate::rules::schedule;
use crate::rules::scope_paths::removal_command;
use crate::size::duration;
use cluster::FsId;
use cluster::config::{Config, Expiry, Role, SNAPSHOTS_MAX, Schedule, ScopedSchedule, Snapshots};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FAILING: &str = "is failing, and";
const ASK_AS_ROOT: &str = "'pulsar replicate status' as root says";

/// The snapshots of a file system, in short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSummary {
    /// Their number.
    pub count: u64,
    /// The age of the newest one that covers the whole file system.
    pub age_s: Option<u64>,
    /// The schedule, unless there is none or it is paused.
    #[serde(default)]
    pub schedule: Option<Schedule>,
    /// The schedule that an administrator has paused.
    #[serde(default)]
    pub paused_schedule: Option<Schedule>,
    /// The copies at other sites.
    pub replicas: Vec<ReplicaLag>,
    /// The role, if the file system has ever been a replica.
    #[serde(default)]
    pub role: Option<Role>,
    /// The time since a replica has got its last whole state.
    #[serde(default)]
    pub received_s: Option<u64>,
    /// The scopes of those that cover only some directories.
    #[serde(default)]
    pub scopes: Vec<ScopeSummary>,
    /// The further schedules, for some directories.
    #[serde(default)]
    pub scoped_schedules: Vec<ScopedSchedule>,
}

/// The snapshots that cover the same directories, in short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScopeSummary {
    /// The paths of the directories.
    pub paths: Vec<String>,
    /// The number of the snapshots.
    pub count: u64,
    /// The age of the newest one.
    pub age_s: u64,
}

fn scopes(snapshots: &Snapshots, now: &Now) -> Vec<ScopeSummary> {
    let mut all = BTreeMap::<Vec<String>, ScopeSummary>::new();
    for snapshot in snapshots.shown().filter(|own| !own.scope.is_whole()) {
        let summary = all.entry(snapshot.scope.paths()).or_default();
        summary.paths = snapshot.scope.paths();
        summary.count += 1;
        summary.age_s = now.age_s(snapshot.title.taken);
    }
    all.into_values().collect()
}

/// The age of a copy at another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaLag {
    /// The copy's place.
    pub target: String,
    /// The age of the snapshot that it has. Before its first run has ended, the age of its orders.
    pub lag_s: u64,
    /// Its state.
    #[serde(flatten)]
    pub health: Health,
}

pub(super) fn summary(config: &Config, fs: FsId, now: &Now) -> SnapshotSummary {
    let snapshots = config.snapshots_of(fs);
    let replicas = snapshots.replicas.iter().map(|(target, own)| ReplicaLag {
        target: target.clone(),
        lag_s: lag(own, now),
        health: Health::of(config, snapshots, target, own, now),
    });
    let age_s = snapshots
        .whole()
        .next_back()
        .map(|newest| now.age_s(newest.title.taken));
    SnapshotSummary {
        count: snapshots.shown().count() as u64,
        age_s,
        replicas: replicas.collect(),
        schedule: snapshots.schedule,
        paused_schedule: config.retention_of(fs).paused,
        role: snapshots.sites.role,
        scopes: scopes(snapshots, now),
        scoped_schedules: snapshots.scoped_schedules.clone(),
        received_s: snapshots
            .last_whole()
            .map(|whole| now.age_s(whole.title.taken)),
    }
}

pub(super) fn add_problems(config: &Config, facts: &Facts, out: &mut Vec<Problem>) {
    for (id, info) in &config.filesystems {
        let snapshots = config.snapshots_of(*id);
        for (paths, periods) in schedule::running(config, *id) {
            let schedule = periods.schedule;
            out.extend(schedule_problem(
                *id, &info.name, snapshots, paths, schedule, facts,
            ));
        }
        add_replica_problems(config, &info.name, snapshots, &facts.now, out);
        if let Some(target) = awaited_successor(snapshots) {
            out.push(both_read_only(&info.name, target));
        }
        if let Some(age_s) = silence_s(snapshots, &facts.now) {
            let name = &info.name;
            let what = format!(
                "the replica {name} has received no run for {}",
                duration(age_s)
            );
            let action = advise_on_silence(name);
            out.push(Problem::new(ProblemCode::ReplicaSilent, what, action).of_fs(name));
        }
    }
}

/// Notes each snapshot with work that a stream has overwritten.
pub(super) fn add_notes(config: &Config, out: &mut Vec<Problem>) {
    for (id, info) in &config.filesystems {
        for snapshot in config.snapshots_of(*id).shown() {
            if config.end_of(*id, snapshot) != Some(Expiry::Never) {
                continue;
            }

            let fs = &info.name;
            let name = &snapshot.title.name;
            let time = show_time(snapshot.title.taken);
            // This note has always had the level `warning` in JSON.
            let what = format!("{fs}@{name} keeps changes that a replication undid at {time}");
            let action = format!(
                "copy what you need out of .snapshots/{name}, and then run 'pulsar snapshot delete \
                 {fs}@{name}'"
            );
            out.push(
                Problem::new(ProblemCode::OverwrittenWork, what, action)
                    .with_severity(Severity::Warning)
                    .of_fs(fs)
                    .of_item(name),
            );
        }
    }
}

/// Says why the schedule with these paths takes no snapshots, although it should.
fn schedule_problem(
    id: FsId,
    name: &str,
    snapshots: &Snapshots,
    paths: &[String],
    schedule: Schedule,
    facts: &Facts,
) -> Option<Problem> {
    if snapshots.sites.is_read_only() {
        return None;
    }

    let delete = format!("delete snapshots ('pulsar snapshot list {name}' shows what each frees)");
    let mut refusals = facts.refused_schedules.iter();
    let refusal = refusals.find(|own| own.fs == id && own.paths == paths);
    let lateness = schedule::lateness(snapshots, paths, schedule, &facts.now);
    let refusal = refusal.filter(|own| own.unfit == paths || lateness.is_none());
    let mut unfit = paths;
    let (why, action) = if facts.space.get(name).is_some_and(super::SpaceUse::is_short) {
        (
            "less than 5 % of its space is free".into(),
            format!("remove files, add space, or {delete}"),
        )
    } else if snapshots.shown().count() >= SNAPSHOTS_MAX {
        (format!("it has {SNAPSHOTS_MAX} already"), delete)
    } else if let Some(refusal) = refusal {
        let action = format!(
            "make sure that each directory exists and has a quota, or run '{}'",
            removal_command(name, paths)
        );
        unfit = &refusal.unfit;
        (refusal.why.clone(), action)
    } else {
        let age = lateness?;
        (
            format!("the last one is {} old", duration(age)),
            "'pulsar events' on the first node says why".into(),
        )
    };

    let problem = |what| Problem::new(ProblemCode::SnapshotsPaused, what, action).of_fs(name);
    if paths.is_empty() {
        let what = format!("file system {name} gets no scheduled snapshots: {why}");
        return Some(problem(what));
    }
    let list = unfit.join(", ");
    let what = format!("file system {name} gets no scheduled snapshots of {list}: {why}");
    Some(problem(what).of_item(paths.join(", ")))
}

fn both_read_only(name: &str, target: &str) -> Problem {
    let what = format!(
        "both sites may be read-only: {name} is demoted, and its copy at {target} has not taken \
         over"
    );
    let action = format!(
        "run 'pulsar replicate reverse' THERE to move the programs, or 'pulsar replicate promote \
         {name}' here to keep them"
    );
    Problem::new(ProblemCode::ReplicaSilent, what, action)
        .of_fs(name)
        .of_item(target)
}

fn add_replica_problems(
    config: &Config,
    name: &str,
    snapshots: &Snapshots,
    now: &Now,
    out: &mut Vec<Problem>,
) {
    for (target, replica) in &snapshots.replicas {
        let health = Health::of(config, snapshots, target, replica, now);
        let lag = duration(lag(replica, now));
        let age = if replica.last.is_some() {
            "is behind by"
        } else {
            "has not been complete for"
        };
        let copy = format!("the copy of {name} at {target}");
        let mut cause = None;
        let mut public_what = None;
        let mut public_action = None;
        let (what, action) = match health.state {
            ReplicaState::New | ReplicaState::Whole => continue,
            ReplicaState::Degraded => (
                format!("is degraded: {}", health.lacking().unwrap_or_default()),
                format!(
                    "'pulsar replicate verify {name}' names the files. First copy back those that \
                     the source cannot read; --repair sends the others. --exclude leaves out what \
                     the target refuses"
                ),
            ),
            ReplicaState::Late => (
                format!("is late, and {age} {lag}"),
                "check the way to the other site, or choose a longer interval".into(),
            ),
            ReplicaState::Failing if is_stranded(config, replica) => {
                // The stored commands can hold a password.
                if !stored_commands(snapshots, target).is_empty() {
                    public_action = Some(format!("{ASK_AS_ROOT} how to continue"));
                }
                let (why, action) = explain_stranding(name, snapshots, target);
                (format!("gets no runs, and {age} {lag}: {why}"), action)
            }
            ReplicaState::Failing => {
                let why = replica.failure.stopped_by.as_deref().unwrap_or_default();
                let retry = format!(
                    "check the other site, and the way to it; 'pulsar replicate run {name}' tries \
                     again. If a site is damaged, copy back the files that this one has lost, and \
                     run 'pulsar replicate verify {name} --repair'"
                );
                let (why, action) = match explain_promotion(why, name, target) {
                    Some((why, advice)) if !snapshots.sites.is_read_only() => {
                        (format!("{why}; both sites accept writes"), advice)
                    }
                    Some(explained) => explained,
                    None => (why.into(), retry),
                };
                // The cause can name files.
                public_what = Some(format!("{copy} {FAILING} {age} {lag}; {ASK_AS_ROOT} why"));
                cause = Some(why);
                (format!("{FAILING} {age} {lag}"), action)
            }
        };

        let what = match cause {
            Some(cause) => format!("{copy} {what}: {cause}"),
            None => format!("{copy} {what}"),
        };
        let mut problem = Problem::new(ProblemCode::ReplicaLags, what, action);
        problem.public_what = public_what;
        problem.public_action = public_action;
        out.push(problem.of_fs(name).of_item(target));
    }
}

#[cfg(test)]
mod tests {
    use super::{FsId, Now, Role, summary};
    use crate::status::ProblemCode;
    use crate::status::{Facts, SpaceUse, assess};
    use crate::testing::{facts, three, view};
    use cluster::config::{Replica, ReplicaFailure, Schedule};

    #[test]
    fn only_root_sees_the_stored_ssh() {
        let mut config = three();
        let stranded = Replica {
            every: 60,
            node: cluster::NodeId(9),
            ssh: Some("ssh -i $HOME/key".into()),
            added: 0,
            last: None,
            failure: ReplicaFailure::default(),
        };
        let own = config.snapshots.entry(cluster::FsId(1)).or_default();
        own.replicas.insert("ssh://b/dr".into(), stranded);

        let mut problem = assess(&view(config), &facts()).problems.remove(0);
        let end = r#"ssh://b/dr --ssh "ssh -i \$HOME/key"' on"#;
        assert!(problem.action.contains(end), "{problem:?}");
        problem.hide_names();
        assert!(!problem.action.contains("key"), "{problem:?}");
    }

    #[test]
    fn lagging_copies_and_paused_schedules_warn() {
        let mut config = three();
        let (id, name) = config
            .filesystems
            .iter()
            .map(|(id, fs)| (*id, fs.name.clone()))
            .next()
            .unwrap();
        let own = config.snapshots.entry(id).or_default();
        own.schedule = Some(Schedule {
            hourly: 1,
            ..Schedule::default()
        });
        own.replicas.insert(
            "b2".into(),
            Replica {
                every: 60,
                added: 1000,
                node: cluster::NodeId(1),
                ..Replica::default()
            },
        );

        let codes = |now_s, used_bytes| {
            let space = [(
                name.clone(),
                SpaceUse {
                    size_bytes: 1000,
                    used_bytes,
                    away_bytes: 0,
                },
            )]
            .into();
            let problems = assess(
                &view(config.clone()),
                &Facts {
                    now: Now::at(now_s),
                    space,
                    ..facts()
                },
            )
            .problems;
            Vec::from_iter(
                problems
                    .into_iter()
                    .map(|problem| problem.code_name().to_owned()),
            )
        };
        assert!(codes(1180, 950).is_empty());
        assert_eq!(codes(1181, 951), ["snapshots_paused", "replica_lags"]);
    }

    /// The last run has arrived while the clocks were a year ahead.
    #[test]
    fn a_future_date_silences_no_replica() {
        let taken = 40_000_000;
        let mut config = three();
        let own = config.snapshots.entry(FsId(1)).or_default();
        own.sites.role = Some(Role::Replica);
        own.as_replica.every_s = Some(60);
        let origin = cluster::config::Origin::Received {
            dir: "/".into(),
            is_replica: true,
        };
        own.add(
            1,
            cluster::config::Title {
                taken,
                origin,
                ..Default::default()
            },
        );

        let is_silent_after = |running_s| {
            let now = Now {
                seconds: 1000,
                running_s: [(taken, running_s)].into(),
            };
            assert_eq!(summary(&config, FsId(1), &now).received_s, Some(running_s));
            let problems = assess(&view(config.clone()), &Facts { now, ..facts() }).problems;
            problems
                .iter()
                .any(|problem| problem.is(ProblemCode::ReplicaSilent))
        };
        assert_eq!([180, 181].map(is_silent_after), [false, true]);
    }

    #[test]
    fn the_first_failure_warns() {
        let mut config = three();
        let failure = ReplicaFailure {
            has_gaps: false,
            stopped_by: Some("no route".into()),
        };
        let id = *config.filesystems.keys().next().unwrap();
        let replica = Replica {
            every: 86_400,
            added: 1000,
            node: cluster::NodeId(1),
            failure,
            ..Replica::default()
        };

        config
            .snapshots
            .entry(id)
            .or_default()
            .replicas
            .insert("b2".into(), replica);

        let mut problems = assess(
            &view(config),
            &Facts {
                now: Now::at(1000),
                ..facts()
            },
        )
        .problems;
        assert!(
            matches!(
                &problems[..],
                [only] if only.what.contains("failing") && only.what.contains("no route")
            ),
            "{problems:?}"
        );

        problems[0].hide_names();
        assert!(
            problems[0].what.contains("failing") && !problems[0].what.contains("no route"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_fresh_copy_with_gaps_warns() {
        let mut config = three();
        let replica = Replica {
            every: 60,
            added: 1000,
            node: cluster::NodeId(1),
            failure: ReplicaFailure {
                has_gaps: true,
                stopped_by: None,
            },
            ..Replica::default()
        };

        let id = *config.filesystems.keys().next().unwrap();
        config
            .snapshots
            .entry(id)
            .or_default()
            .replicas
            .insert("b2".into(), replica);

        let problems = assess(
            &view(config),
            &Facts {
                now: Now::at(1000),
                ..facts()
            },
        )
        .problems;
        assert!(
            matches!(&problems[..], [only] if only.what.contains("lacks files")),
            "{problems:?}"
        );
    }
}
