//! Draws the rounds from a seed, and finds the commands that prepare them.
//!
//! Invariant: a round depends only on its seed, and never on the result of an earlier race.

use super::command::{
    Command, Name, Order, Place, QuotaChange, ReplicationChange, Restore, SNAPSHOTS,
    ScheduleChange, Scope, Setting, Target, VOLUMES, WIKI_PARTS,
};
use super::model::{Files, State};
use cluster::prng::Prng;

/// Commands that are likely to disturb each other.
#[derive(Clone, Copy, Debug)]
pub(super) enum Topic {
    /// Restores of `/wiki`, and deletions of their snapshots.
    Restores,
    Snapshots,
    Schedules,
    Quotas,
    Volumes,
    VolumeOptions,
    Replications,
    Settings,
    /// Each command comes from a topic of its own.
    Any,
}

pub(super) const TOPICS: [Topic; 9] = [
    Topic::Restores,
    Topic::Snapshots,
    Topic::Schedules,
    Topic::Quotas,
    Topic::Volumes,
    Topic::VolumeOptions,
    Topic::Replications,
    Topic::Settings,
    Topic::Any,
];

/// How two commands come to overlap. The first one always stops before one of its steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meeting {
    /// The second one runs meanwhile.
    Within,
    /// The second one stops too, and both continue at once.
    Together,
    /// The first one continues when the second, a restore, has begun to change files.
    Midway,
}

/// The step before which a command stops, as a share of its steps. 99 means the last one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stop {
    pub percent: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    pub orders: [Order; 2],
    pub meeting: Meeting,
    pub stops: [Stop; 2],
}

pub(super) struct Dice {
    prng: Prng,
    /// Most commands of a round name the same snapshot, volume and scope.
    snapshot: Name,
    volume: Name,
    scope: Scope,
}

impl Dice {
    pub(super) fn new(seed: u64) -> Dice {
        Dice {
            prng: Prng::new(seed),
            snapshot: SNAPSHOTS[0],
            volume: VOLUMES[0],
            scope: Scope::Whole,
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.prng.below(choices.len() as u64) as usize]
    }

    fn mostly<T: Copy>(&mut self, usual: T, choices: &[T]) -> T {
        if self.prng.one_in(3) {
            self.pick(choices)
        } else {
            usual
        }
    }

    /// A number for a setting. A lost change would not show if it repeated the old value.
    fn number(&mut self) -> u64 {
        1 + self.prng.below(40)
    }

    pub(super) fn round(&mut self, topic: Topic, nodes: usize) -> Round {
        self.snapshot = self.pick(&SNAPSHOTS);
        self.volume = self.pick(&VOLUMES);
        self.scope = self.pick(&[Scope::Whole, Scope::Wiki]);

        let mut free = Vec::from_iter(1..=nodes);
        let mut orders = [(); 2].map(|()| Order {
            node: free.remove(self.prng.below(free.len() as u64) as usize),
            command: self.command(topic),
        });
        let is_restore = |order: &Order| matches!(order.command, Command::Restore(_));
        let mut meeting = self.pick(&[Meeting::Within, Meeting::Together]);
        if orders.iter().any(is_restore) && !self.prng.one_in(3) {
            orders.sort_by_key(is_restore);
            meeting = Meeting::Midway;
        }

        // A command has made most of its checks when its last steps begin.
        let stops = [(); 2].map(|()| {
            let anywhere = self.prng.below(100) as usize;
            Stop {
                percent: self.pick(&[99, 75, anywhere]),
            }
        });
        Round {
            orders,
            meeting,
            stops,
        }
    }

    fn restore(&mut self, target: Target) -> Command {
        Command::Restore(Restore {
            snapshot: self.pick(&SNAPSHOTS),
            target,
            saves: self.prng.one_in(2),
        })
    }

    fn command(&mut self, topic: Topic) -> Command {
        let snapshot = self.mostly(self.snapshot, &SNAPSHOTS);
        let scope = self.mostly(self.scope, &[Scope::Whole, Scope::Wiki]);
        let tag = self.mostly("keep", &["keep", "audit"]);
        let part = Target::Directory(self.pick(&WIKI_PARTS));
        let target = self.pick(&[Target::Wiki, part]);
        let restore = self.restore(target);
        let number = self.number();

        let choices = match topic {
            Topic::Restores => vec![restore, restore, Command::Delete(snapshot)],
            Topic::Snapshots => vec![
                Command::Take(snapshot, scope),
                Command::Delete(snapshot),
                Command::Hold(snapshot, tag),
                Command::Release(snapshot, tag),
                restore,
            ],
            Topic::Schedules => {
                let end = Command::Schedule(scope, ScheduleChange::Pause);
                vec![
                    Command::Schedule(scope, ScheduleChange::Hourly(number)),
                    Command::Schedule(scope, ScheduleChange::Daily(number)),
                    self.pick(&[end, Command::RemoveSchedule]),
                ]
            }
            Topic::Quotas => {
                let take = Command::Take(snapshot, Scope::Wiki);
                let schedule = Command::Schedule(Scope::Wiki, ScheduleChange::Daily(number));
                vec![
                    Command::SetQuota(QuotaChange::SizeMib(100 + number)),
                    Command::SetQuota(QuotaChange::Files(10_000 + number)),
                    Command::RemoveQuota,
                    Command::RemoveQuota,
                    self.pick(&[take, schedule, restore]),
                    self.pick(&[take, schedule, restore]),
                ]
            }
            Topic::Volumes => self.commands_of_volumes(snapshot),
            Topic::VolumeOptions => self.options_of_volume(self.volume).to_vec(),
            Topic::Replications => vec![
                Command::Replicate(ReplicationChange::EveryHours(number)),
                Command::Replicate(ReplicationChange::RateMib(100 + number)),
                Command::RemoveReplication,
                self.mostly(Command::RunReplication, &[restore]),
            ],
            Topic::Settings => vec![
                Command::Set(Setting::LimitMib(self.pick(&[640, 768, 896]))),
                Command::Set(Setting::ReserveMib(self.pick(&[128, 256, 384]))),
                Command::Set(Setting::Copies(self.pick(&[1, 2, 2]))),
                Command::Set(Setting::Events(self.prng.one_in(3))),
            ],
            Topic::Any => {
                let topic = self.pick(&TOPICS);
                return self.command(topic);
            }
        };
        self.pick(&choices)
    }

    fn options_of_volume(&mut self, name: Name) -> [Command; 2] {
        let size_mib = 20 + self.number();
        let is_exclusive = self.prng.one_in(2);
        [
            Command::ResizeVolume { name, size_mib },
            Command::SetVolume { name, is_exclusive },
        ]
    }

    fn commands_of_volumes(&mut self, snapshot: Name) -> Vec<Command> {
        let name = self.mostly(self.volume, &VOLUMES);
        let other = VOLUMES[usize::from(name == VOLUMES[0])];
        let size_mib = 20 + self.number();
        let options = self.options_of_volume(name);
        let directory = Target::Directory(Place::Volume(name));
        let target = self.mostly(Target::Volume(name), &[directory]);
        let take = Command::Take(snapshot, Scope::Whole);
        vec![
            Command::CreateVolume { name, size_mib },
            Command::CloneVolume {
                from: name,
                at: self.pick(&[None, Some(snapshot)]),
                name: other,
            },
            Command::RemoveVolume(name),
            self.pick(&options),
            self.restore(target),
            self.pick(&[take, Command::Delete(snapshot)]),
        ]
    }
}

/// The next command on the way to a state in which an order succeeds, and changes something.
pub(super) fn preparation(state: &State, order: Order) -> Option<Command> {
    match order.command {
        Command::Take(name, Scope::Whole) => without_snapshot(state, name),
        Command::Take(name, Scope::Wiki) => without_snapshot(state, name).or(with_quota(state)),
        Command::Delete(name) => with_snapshot(state, name, &[]).or(without_holds(state, name)),
        Command::Hold(name, _) => with_snapshot(state, name, &[]),
        Command::Release(name, tag) => {
            let hold = state
                .after(order)
                .is_none()
                .then_some(Command::Hold(name, tag));
            with_snapshot(state, name, &[]).or(hold)
        }
        Command::Restore(restore) => {
            let snapshot = with_snapshot(state, restore.snapshot, &restore.target.places());
            match restore.target {
                Target::Directory(Place::Volume(name)) => with_volume(state, name).or(snapshot),
                _ => snapshot,
            }
        }
        Command::Schedule(Scope::Whole, _) | Command::SetQuota(_) | Command::Set(_) => None,
        Command::Schedule(Scope::Wiki, ScheduleChange::Pause) | Command::RemoveSchedule => {
            let schedule = Command::Schedule(Scope::Wiki, ScheduleChange::Daily(1));
            with_quota(state).or(state.after(order).is_none().then_some(schedule))
        }
        Command::Schedule(Scope::Wiki, _) => with_quota(state),
        Command::RemoveQuota => match state.scoped_snapshot() {
            Some(name) => without_snapshot(state, name),
            None if state.runs_scoped_schedule() => Some(Command::RemoveSchedule),
            None => with_quota(state),
        },
        Command::CreateVolume { name, .. } => without_volume(state, name),
        Command::CloneVolume { from, at, name } => without_volume(state, name).or(match at {
            Some(snapshot) => with_snapshot(state, snapshot, &[Place::Volume(from)]),
            None => with_volume(state, from),
        }),
        Command::SetVolume { name, is_exclusive } => {
            let opposite = Command::SetVolume {
                name,
                is_exclusive: !is_exclusive,
            };
            let changes_nothing = state.after(order).as_ref() == Some(state);
            with_volume(state, name).or(changes_nothing.then_some(opposite))
        }
        Command::ResizeVolume { name, .. } | Command::RemoveVolume(name) => {
            with_volume(state, name)
        }
        Command::Replicate(_) => None,
        Command::RunReplication | Command::RemoveReplication => {
            let add = Command::Replicate(ReplicationChange::EveryHours(1));
            state.after(order).is_none().then_some(add)
        }
    }
}

fn with_quota(state: &State) -> Option<Command> {
    let set = Command::SetQuota(QuotaChange::SizeMib(100));
    state.quota.is_none().then_some(set)
}

fn with_volume(state: &State, name: Name) -> Option<Command> {
    let create = Command::CreateVolume { name, size_mib: 20 };
    (!state.present.volumes.contains_key(name)).then_some(create)
}

fn without_volume(state: &State, name: Name) -> Option<Command> {
    let exists = state.present.volumes.contains_key(name);
    exists.then_some(Command::RemoveVolume(name))
}

/// Leads to a snapshot that has a version of each of these places.
fn with_snapshot(state: &State, name: Name, places: &[Place]) -> Option<Command> {
    if let Some(snapshot) = state.snapshots.get(name) {
        let has = |place| matches!(snapshot.tree.files.get(place), Some(Files::Version(_)));
        if places.iter().all(has) {
            return None;
        }
        return without_snapshot(state, name);
    }

    match places {
        [Place::Volume(volume)] => {
            with_volume(state, volume).or(Some(Command::Take(name, Scope::Whole)))
        }
        [_, ..] if state.quota.is_some() => Some(Command::Take(name, Scope::Wiki)),
        _ => Some(Command::Take(name, Scope::Whole)),
    }
}

fn without_holds(state: &State, name: Name) -> Option<Command> {
    let holds = &state.snapshots.get(name)?.holds;
    let tag = ["keep", "audit"]
        .into_iter()
        .find(|tag| holds.contains(*tag))?;
    Some(Command::Release(name, tag))
}

fn without_snapshot(state: &State, name: Name) -> Option<Command> {
    state.snapshots.get(name)?;
    without_holds(state, name).or(Some(Command::Delete(name)))
}
