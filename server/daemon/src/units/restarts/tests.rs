use super::*;
use crate::units::rules::service;
use std::cell::RefCell;

const DB: &str = "db.service";
const WEB: &str = "web.service";

/// A systemd whose units change only when the test says so.
struct Scene {
    units: RefCell<BTreeMap<String, String>>,
    watched: RefCell<BTreeSet<String>>,
    calls: RefCell<Vec<String>>,
}

impl Systemd for Scene {
    fn show(&self, unit: &str) -> io::Result<Properties> {
        let usual =
            format!("InvocationID=1\nInactiveExitTimestampMonotonic=1\nControlGroup=/{unit}");
        Ok(service(&format!("{}\n{usual}", self.units.borrow()[unit])))
    }

    fn kill(&self, group: &str) -> io::Result<()> {
        self.calls.borrow_mut().push(format!("kill {group}"));
        Ok(())
    }

    fn is_empty(&self, group: &str) -> bool {
        !self.units.borrow()[&group[1..]].contains("ActiveState=active")
    }

    fn watch(&self, unit: &str) -> io::Result<()> {
        self.watched.borrow_mut().insert(unit.into());
        Ok(())
    }

    fn is_watched(&self, unit: &str) -> io::Result<bool> {
        Ok(self.watched.borrow().contains(unit))
    }

    fn start(&self, unit: &str) -> io::Result<()> {
        self.calls.borrow_mut().push(format!("start {unit}"));
        self.set(unit, "active");
        Ok(())
    }
}

impl Scene {
    fn new() -> (Scene, Restarts) {
        let scene = Scene {
            units: RefCell::default(),
            watched: RefCell::new([DB, WEB].map(String::from).into()),
            calls: RefCell::default(),
        };
        for unit in [DB, WEB] {
            scene.set(unit, "active");
        }
        (
            scene,
            Restarts::new(vec!["*".to_owned().try_into().unwrap()]),
        )
    }

    fn set(&self, unit: &str, state: &str) {
        self.units
            .borrow_mut()
            .insert(unit.into(), format!("ActiveState={state}"));
    }

    /// Stops a unit that has failed, or that fails during its stop.
    fn stop(&self, unit: &str) {
        self.set(unit, "failed\nControlGroup=");
        self.watched.borrow_mut().remove(unit);
    }

    /// Takes some steps at one time. Returns their calls.
    fn run(&self, restarts: &mut Restarts, seconds: u64) -> Vec<String> {
        for _ in 0..3 {
            drop(restarts.step(self, Duration::from_secs(seconds)));
        }
        self.calls.take()
    }
}

fn seen(lost_at_s: u64, units: &[&str]) -> BlockedUnits {
    let lost_at = Duration::from_secs(lost_at_s);
    BlockedUnits {
        lost_at,
        units: units
            .iter()
            .map(|unit| (unit.to_string(), lost_at))
            .collect(),
    }
}

#[test]
fn starts_wait_for_all_old_processes() {
    let (scene, mut restarts) = Scene::new();
    restarts.add(seen(1, &[DB, WEB]));
    assert_eq!(
        scene.run(&mut restarts, 1),
        ["kill /db.service", "kill /web.service"]
    );

    scene.set(DB, "failed");
    assert!(scene.run(&mut restarts, 2).is_empty());
    assert_eq!(
        scene.run(&mut restarts, 30),
        ["start db.service"],
        "a unit that hangs holds the others up only for a while"
    );

    scene.set(WEB, "failed");
    assert_eq!(
        (scene.run(&mut restarts, 31), restarts.is_busy()),
        (vec!["start web.service".into()], false)
    );
}

#[test]
fn failed_units_return_but_stopped_ones_stay() {
    let (scene, mut restarts) = Scene::new();
    restarts.add(seen(1, &[DB, WEB]));
    scene.set(DB, "failed\nControlGroup=");
    scene.set(WEB, "deactivating\nJob=7");
    assert_eq!(scene.run(&mut restarts, 1), ["start db.service"]);
    scene.set(WEB, "inactive");
    assert!(scene.run(&mut restarts, 2).is_empty() && !restarts.is_busy());
}

#[test]
fn a_stop_counts_after_a_failure() {
    let (scene, mut restarts) = Scene::new();
    restarts.add(seen(1, &[DB, WEB]));
    scene.stop(DB);
    assert_eq!(scene.run(&mut restarts, 1), ["kill /web.service"]);

    scene.stop(WEB);
    assert!(scene.run(&mut restarts, 2).is_empty() && !restarts.is_busy());
}

#[test]
fn bound_units_follow_the_killed_one() {
    for is_stopped in [false, true] {
        let (scene, mut restarts) = Scene::new();
        scene.set(DB, "active\nBoundBy=web.service");
        restarts.add(seen(1, &[DB]));
        assert_eq!(scene.run(&mut restarts, 1), ["kill /db.service"]);

        scene.set(DB, "failed");
        scene.stop(WEB);
        if is_stopped {
            scene.stop(DB);
        }
        let starts = scene.run(&mut restarts, 2).len();
        assert_eq!(starts, if is_stopped { 0 } else { 2 });
    }
}

#[test]
fn a_new_run_is_not_killed() {
    let (scene, mut restarts) = Scene::new();
    restarts.add(seen(1, &[DB]));
    scene.set(DB, "active\nInactiveExitTimestampMonotonic=1000001");
    assert!(scene.run(&mut restarts, 2).is_empty() && !restarts.is_busy());
}

#[test]
fn restarts_never_loop() {
    let (scene, mut restarts) = Scene::new();
    let mut count = |lost_at_s, seconds| {
        scene.set(DB, "failed\nControlGroup=");
        restarts.add(seen(lost_at_s, &[DB]));
        scene.run(&mut restarts, seconds).len()
    };
    assert_eq!([1, 2, 3].map(|seconds| count(1, seconds)), [1, 0, 0]);
    assert_eq!(
        [4, 5, 6, 7, 8, 9].map(|seconds| count(seconds, seconds)),
        [1, 1, 1, 1, 0, 0]
    );
    assert_eq!([count(9, 1000), count(1000, 1000)], [0, 1]);
}

#[test]
fn the_next_daemon_starts_killed_units() {
    let (scene, mut restarts) = Scene::new();
    restarts.add(seen(1, &[DB]));
    scene.run(&mut restarts, 1);
    scene.set(DB, "failed\nControlGroup=");
    let (_, mut next) = Scene::new();
    next.add(BlockedUnits {
        lost_at: Duration::ZERO,
        units: restarts.unfinished(),
    });
    assert_eq!(scene.run(&mut next, 5), ["start db.service"]);
    assert!(next.unfinished().is_empty());
}
