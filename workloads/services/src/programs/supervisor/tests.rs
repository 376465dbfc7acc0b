use super::*;
use crate::messages::{Edition, Mount};
use crate::spec::Spec;

const STEP: Duration = Duration::from_millis(100);

/// A supervisor whose programs start and end at once.
struct Bench {
    supervisor: Supervisor,
    now: Instant,
    members: Vec<Member>,
    /// The orders without their members.
    rules: Orders,
    is_calm: bool,
    is_healthy: bool,
    obeys: bool,
    done: Vec<String>,
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

impl Bench {
    fn new(names: &[&str], check: Option<&str>) -> Bench {
        let spec = Spec {
            command: vec!["true".into()],
            check: check.map(Into::into),
            ..Spec::default()
        };
        let member = |text: &&str| Member {
            name: name(text),
            edition: Edition(1),
            permission: RunPermission::Open,
            spec: spec.clone(),
            mount: None,
            born: Default::default(),
            phase: Default::default(),
            term_lead: 0,
            more_mounts: Vec::new(),
            is_maintained: false,
            reload: Edition(0),
        };

        let members = names.iter().map(member).collect();
        let supervisor = Supervisor::new(Instant(0));
        let now = Instant(0);
        Bench {
            supervisor,
            now,
            members,
            rules: Orders::default(),
            is_calm: true,
            is_healthy: true,
            obeys: true,
            done: Vec::new(),
        }
    }

    fn step(&mut self, input: Input) {
        for action in self.supervisor.step(self.now, input) {
            let (word, answer) = match action {
                Action::Start(member) => (
                    format!("+{}", member.name),
                    Some(Input::Started(member.name)),
                ),
                Action::Resume(name, _) => (format!("={name}"), Some(Input::Started(name))),
                Action::Readdress(name, _) => (
                    format!("@{name}"),
                    self.obeys.then_some(Input::Readdressed(name, Ok(()))),
                ),
                Action::Reload(name, edition, ..) => (
                    format!("~{name}"),
                    Some(Input::Reloaded(name, edition, Ok(()))),
                ),
                Action::Stop(name, _) => {
                    (format!("-{name}"), self.obeys.then_some(Input::Gone(name)))
                }
                Action::Kill(name) => (format!("!{name}"), self.obeys.then_some(Input::Gone(name))),
                Action::Check(name, ..) => (
                    String::new(),
                    Some(Input::Checked(
                        name,
                        self.is_healthy.then_some(()).ok_or("no".into()),
                    )),
                ),
                Action::Note(..) => (String::new(), None),
                other => (format!("{other:?}"), None),
            };

            self.done.extend(Some(word).filter(|word| !word.is_empty()));
            if let Some(answer) = answer {
                self.step(answer);
            }
        }
    }

    /// Lets time pass with service leases. Returns the actions since the last call.
    fn pass(&mut self, seconds: u32) -> String {
        for _ in 0..seconds * 10 {
            self.now = self.now + STEP;
            let service_lease = ServiceLease {
                until: self.now + 30 * STEP,
                is_calm: self.is_calm,
                ..ServiceLease::default()
            };
            self.step(Input::Directive(Directive {
                service_lease,
                orders: Some(Orders {
                    members: self.members.clone(),
                    ..self.rules.clone()
                }),
            }));
        }
        std::mem::take(&mut self.done).join(" ")
    }

    fn exit(&mut self, text: &str) {
        self.step(Input::Exited(
            name(text),
            Reason::Other("has exited".into()),
        ));
    }
}

#[test]
fn groups_start_in_order_and_stop_reversed() {
    let mut bench = Bench::new(&["a", "b", "c"], None);
    assert_eq!(bench.pass(5), "Thaw +a +b +c");
    bench.members[1].edition = Edition(2);
    assert_eq!(bench.pass(5), "-c -b +b +c");
    bench.members[0].permission = RunPermission::Wait(Reason::None);
    bench.members.remove(1);
    assert_eq!(bench.pass(5), "-b");
    bench.members[0].permission = RunPermission::Shut(Reason::None);
    assert_eq!(bench.pass(5), "-c -a");
    assert!(bench.supervisor.report().progress.is_idle());
}

#[test]
fn the_second_failure_ends_the_term() {
    let mut bench = Bench::new(&["a", "b"], None);
    bench.pass(5);
    bench.exit("a");
    assert_eq!(bench.pass(601), "-b !a +a +b");
    bench.exit("b");
    assert_eq!(bench.pass(599), "!b +b", "the first failure has expired");
    bench.exit("b");
    assert_eq!(bench.pass(5), "!b -a");
    assert!(bench.supervisor.is_finished());
}

#[test]
fn only_three_calm_misses_are_a_failure() {
    let mut bench = Bench::new(&["a"], Some("true"));
    bench.pass(1);
    bench.is_healthy = false;
    assert_eq!(bench.pass(4), "");

    bench.is_calm = false;
    assert_eq!(bench.pass(100), "");
    bench.is_calm = true;
    assert_eq!(bench.pass(2), "-a +a");
    assert_eq!(
        (bench.pass(58), bench.pass(2)),
        (String::new(), "-a".into()),
        "a start has its own time"
    );
}

#[test]
fn a_hopeless_follower_spares_its_leader() {
    let mut bench = Bench::new(&["a", "b"], None);
    bench.rules.stays_from = Some(1);
    bench.pass(5);
    for _ in 0..20 {
        bench.exit("b");
        assert_eq!(bench.pass(55), "!b +b");
    }
    bench.exit("b");
    assert_eq!(bench.pass(45), "!b");
}

#[test]
fn a_shutdown_without_a_majority_ends() {
    let mut bench = Bench::new(&["a"], None);
    bench.pass(2);
    bench.obeys = false;
    bench.step(Input::Leave);
    bench.now = bench.supervisor.until();
    bench.step(Input::Tick);
    assert_eq!(bench.pass(0), "-a Abort");
}

#[test]
fn programs_restart_when_their_mount_vanishes() {
    let mut bench = Bench::new(&["a"], None);
    let mut with_mounts = |all: &[&str]| {
        let here = all.last().copied().unwrap_or("/b").into();
        let all = all.iter().map(|dir| (*dir).into()).collect();
        bench.members[0].mount = Some(Mount {
            here,
            expected: "/a".into(),
            all,
            is_trusted: true,
        });
        bench.pass(2)
    };

    assert_eq!(
        [&["/a"][..], &["/a", "/b"], &[], &["/b"]].map(&mut with_mounts),
        ["Thaw +a", "", "", "-a +a"]
    );
}

#[test]
fn a_bare_address_moves_at_once() {
    let mut bench = Bench::new(&["a"], Some("true"));
    bench.members[0].spec.command.clear();
    bench.pass(1);
    bench.is_healthy = false;
    assert_eq!(
        (bench.pass(6), bench.supervisor.is_finished()),
        ("-a".into(), true)
    );
}

#[test]
fn a_check_across_a_recovery_is_void() {
    let mut bench = Bench::new(&["a"], Some("true"));
    bench.pass(1);
    bench.supervisor.runs[0].check = Check::Running {
        counts: true,
        since: Calm::ZERO,
    };
    for is_calm in [false, true] {
        bench.is_calm = is_calm;
        bench.pass(1);
    }
    bench.step(Input::Checked(name("a"), Err("no".into())));
    assert_eq!(bench.supervisor.runs[0].misses, 0);
}

#[test]
fn programs_freeze_without_a_lease() {
    let mut bench = Bench::new(&["a"], None);
    bench.pass(2);
    bench.now = bench.supervisor.until();
    bench.exit("a");
    assert_eq!(bench.pass(0), "Freeze");
    assert_eq!(bench.pass(2), "Thaw !a +a");
    bench.step(Input::DaemonGone);
    assert_eq!(bench.pass(1), "Abort");
}

#[test]
fn an_unkillable_program_counts_as_stuck() {
    let mut bench = Bench::new(&["a"], None);
    bench.pass(2);
    bench.obeys = false;
    bench.members = Vec::new();
    assert_eq!((bench.pass(30), bench.pass(11)), ("-a".into(), "!a".into()));
    assert_eq!(
        bench.supervisor.report().progress.members[&name("a")].state,
        ServiceState::Stuck
    );
}

#[test]
fn a_failing_follower_restarts_only_itself() {
    let mut bench = Bench::new(&["a", "b"], None);
    bench.rules.spares_from = Some(1);
    bench.pass(5);
    for _ in 0..9 {
        bench.exit("b");
        assert_eq!(bench.pass(55), "!b +b");
    }

    bench.exit("b");
    bench.exit("a");
    assert_eq!(
        bench.pass(3),
        "!b !a +a +b",
        "the leader has failed only once, and waits for no pause"
    );

    bench.step(Input::Unreachable(name("b"), Reason::None));
    assert_eq!(
        (bench.pass(1), bench.supervisor.is_finished()),
        ("-b -a".into(), true),
        "the node is at fault"
    );
}

#[test]
fn a_stall_counts_against_no_service() {
    let mut bench = Bench::new(&["a"], Some("true"));
    bench.members[0].spec.dir = Some("/mnt".into());
    bench.rules.stalled = [name("a")].into();
    bench.is_healthy = false;
    assert_eq!(bench.pass(100), "Thaw +a");

    bench.is_healthy = true;
    bench.pass(1);
    bench.is_healthy = false;
    assert_eq!(bench.pass(100), "");
    assert_eq!(
        bench.supervisor.condition(&name("a")).reason,
        Reason::HeldUp
    );
    bench.members[0].spec.dir = None;
    assert_eq!(bench.pass(8), "-a +a", "this check has waited for no file");
}

#[test]
fn each_late_start_doubles_the_time() {
    let mut bench = Bench::new(&["a"], Some("true"));
    (bench.is_healthy, bench.rules.late) = (false, [(name("a"), 3)].into());
    assert_eq!(
        [bench.pass(479), bench.pass(2), bench.pass(958)],
        ["Thaw +a", "-a +a", ""]
    );
    assert_eq!(
        (
            bench.pass(2),
            bench.supervisor.report().progress.failures.late[&name("a")]
        ),
        ("-a".into(), 2)
    );
}

#[test]
fn maintenance_neither_checks_nor_restarts() {
    let mut bench = Bench::new(&["a", "b"], Some("true"));
    bench.members[0].spec.unit = Some("a.service".into());
    bench.pass(2);
    let maintain = |bench: &mut Bench, is_maintained: bool| {
        bench.is_healthy = !is_maintained;
        for member in &mut bench.members {
            member.is_maintained = is_maintained;
        }
        bench.pass(100)
    };

    assert_eq!(maintain(&mut bench, true), "");
    for name in ["a", "b"] {
        bench.exit(name);
    }
    assert_eq!(
        (
            bench.pass(100),
            bench.supervisor.report().progress.failures.count
        ),
        (String::new(), 0)
    );
    assert_eq!(
        maintain(&mut bench, false),
        "=a -b +b",
        "the unit may run again, by hand"
    );
    assert_eq!(
        [true, false].map(|is_maintained| maintain(&mut bench, is_maintained)),
        ["", ""]
    );
}

#[test]
fn checks_and_reloads_follow_the_orders() {
    let mut bench = Bench::new(&["a"], Some("true"));
    bench.members[0].reload = Edition(1);
    (
        bench.members[0].spec.care.check_every,
        bench.members[0].spec.care.check_misses,
    ) = (Some(100 * STEP), Some(5));
    assert_eq!(bench.pass(1), "Thaw +a");

    bench.is_healthy = false;
    bench.members[0].reload = Edition(2);
    assert_eq!([bench.pass(48), bench.pass(2)], ["~a", "-a +a"]);
    assert_eq!(
        bench.supervisor.report().progress.reloads[&name("a")],
        (Edition(2), Ok(()))
    );
}

#[test]
fn a_maintenance_ends_in_order() {
    let mut bench = Bench::new(&["a", "b", "c"], Some("true"));
    for member in &mut bench.members {
        member.spec.unit = (member.name != name("c")).then(|| "unit".into());
        member.is_maintained = true;
    }

    assert_eq!(bench.pass(2), "Thaw +a +b +c");
    for member in &mut bench.members {
        member.is_maintained = false;
    }
    bench.members[0].permission = RunPermission::Wait(Reason::WaitsFor("x".into()));
    bench.is_healthy = false;
    assert_eq!(bench.pass(100), "");
    assert_eq!(
        bench.supervisor.condition(&name("a")).reason,
        Reason::WaitsFor("x".into())
    );

    bench.members[0].permission = RunPermission::Open;
    bench.is_calm = false;
    assert_eq!(bench.pass(5), "");
    bench.is_calm = true;
    assert_eq!(bench.pass(5), "=a");
    bench.is_healthy = true;
    assert_eq!(bench.pass(5), "=b -c +c");
}

#[test]
fn new_addresses_restart_nothing() {
    let mut bench = Bench::new(&["a"], None);
    let [one, two] = ["::2", "::3"].map(|text| vec![text.parse::<Address>().unwrap()]);
    bench.pass(2);
    bench.members[0].spec.ip.clone_from(&one);
    assert_eq!(bench.pass(2), "@a");

    bench.obeys = false;
    bench.members[0].spec.ip = two;
    assert_eq!(
        (
            bench.pass(2),
            &bench.supervisor.report().progress.addresses[&name("a")]
        ),
        ("@a".into(), &one)
    );

    bench.obeys = true;
    bench.step(Input::Readdressed(name("a"), Err(Reason::None)));
    assert_eq!(
        (bench.pass(2), bench.supervisor.is_finished()),
        ("-a".into(), true),
        "only another node can help"
    );
}

#[test]
fn the_next_daemon_learns_the_epoch() {
    let now = Instant(1);
    let mut supervisor = Supervisor::new(now);
    let service_lease = ServiceLease {
        expects_restart: true,
        epoch: Some(cluster::Epoch(7)),
        ..ServiceLease::default()
    };
    let directive = Directive {
        service_lease,
        orders: None,
    };

    supervisor.step(now, Input::Directive(directive));
    supervisor.step(now, Input::DaemonGone);
    assert_eq!(supervisor.report().epoch, service_lease.epoch);
}
