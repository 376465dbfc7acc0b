use super::*;
use crate::heal::Round;
use crate::testing::{Fake, crash_after};

struct Engine(Arc<Volumes>, Box<dyn Part>);

impl Engine {
    fn new(fake: &Fake, node: &str) -> Engine {
        let volumes = fake.node(node);
        Engine(volumes.clone(), start(&volumes, "").unwrap())
    }

    fn send(&self, request: &[u8]) -> std::result::Result<Value, String> {
        let mut stream = UnixStream::connect(&self.0.site.docker_socket).unwrap();
        let mut answer = String::new();
        stream
            .write_all(request)
            .and_then(|()| stream.read_to_string(&mut answer))
            .unwrap();

        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let body: Value = serde_json::from_str(body).unwrap();
        if head.starts_with("HTTP/1.1 200 ") {
            Ok(body)
        } else {
            Err(body["Err"].as_str().unwrap().into())
        }
    }

    fn call(&self, call: &str, body: &Value) -> std::result::Result<Value, String> {
        let body = body.to_string();
        self.send(
            format!(
                "POST /VolumeDriver.{call} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .as_bytes(),
        )
    }

    fn on(&self, call: &str, id: &str) -> std::result::Result<Value, String> {
        self.call(call, &json!({ "Name": "db", "ID": id }))
    }

    fn heal(&self) -> Vec<String> {
        let troubles = Round::run(&self.0, &self.0.daemon.broken().unwrap(), &|_, _| {}).unwrap();
        Vec::from_iter(troubles.into_iter().map(|trouble| trouble.text))
    }
}

/// Two engines, and a volume that is exclusive by default.
fn engines() -> (Fake, Engine, Engine) {
    let fake = Fake::new();
    let one = Engine::new(&fake, "n1");
    let two = Engine::new(&fake, "n2");
    one.call(
        "Create",
        &json!({ "Name": "db", "Opts": { "size": "2000000" } }),
    )
    .unwrap();
    (fake, one, two)
}

#[test]
fn an_exclusive_volume_has_one_node() {
    let (fake, one, two) = engines();
    let path = fake.dir(FS_NAME).join("volumes/db/data");
    for id in ["a", "a", "b"] {
        assert_eq!(one.on("Mount", id), Ok(json!({ "Mountpoint": path })));
    }

    one.on("Unmount", "a").unwrap();
    assert!(
        ["Mount", "Remove"]
            .iter()
            .all(|call| two.on(call, "c").unwrap_err().contains("another node: n1"))
    );
    assert!(
        two.on("Mount", "c")
            .unwrap_err()
            .contains("exclusive=false")
    );

    one.on("Unmount", "b").unwrap();
    two.on("Mount", "c").unwrap();

    // The engine has crashed, and has forgotten its mount.
    two.on("Remove", "").unwrap();
    assert_eq!(
        (one.call("List", &Value::Null), fake.state().tenancies.len()),
        (Ok(json!({ "Volumes": [] })), 0)
    );
}

#[test]
fn a_shared_volume_stays_shared() {
    let fake = Fake::new();
    let engines = ["n1", "n2"].map(|node| Engine::new(&fake, node));
    let shared = json!({ "Name": "db", "Opts": { "exclusive": "false" } });
    engines[0].call("Create", &shared).unwrap();
    for engine in &engines {
        engine.on("Create", "").unwrap();
        engine.on("Mount", "a").unwrap();
    }
}

#[test]
fn volumes_stay_known_without_the_daemon() {
    let (fake, one, two) = engines();
    one.on("Mount", "a").unwrap();
    fake.state().is_down = true;
    assert!(one.on("Get", "").is_ok() && one.call("Get", &json!({ "Name": "other" })).is_err());
    assert!(one.on("Mount", "b").is_err() && one.on("Unmount", "a").is_ok());
    fake.state().is_down = false;
    assert!(two.on("Mount", "c").is_err());
    one.heal();
    two.on("Mount", "c").unwrap();
}

#[test]
fn volumes_stay_known_after_a_boot() {
    let (fake, Engine(volumes, part), _two) = engines();
    drop(part);
    std::fs::remove_dir_all(&volumes.site.run_dir).unwrap();
    fake.state().is_down = true;
    Engine::new(&fake, "n1").on("Get", "").unwrap();
}

#[test]
fn no_crash_leaves_a_tenancy() {
    for steps in 0.. {
        let (fake, one, _two) = engines();
        let has_crashed = crash_after(steps, || {
            _ = one
                .0
                .lend(&"db".parse().unwrap(), "docker-1", Duration::ZERO)
                .unwrap()
        });
        one.heal();
        assert!(
            fake.state().tenancies.is_empty() && one.0.records() == Ok(Vec::new()),
            "step {steps}"
        );

        if !has_crashed {
            break;
        }
    }
}

#[test]
fn a_lost_tenancy_waits_for_its_successor() {
    let (fake, one, two) = engines();
    one.on("Mount", "a").unwrap();
    fake.state().tenancies[0].1.is_held = false;
    two.on("Mount", "b").unwrap();
    assert_eq!(
        one.heal(),
        ["the users of db get errors: the volume db is in use on another node: n2"]
    );
    two.on("Unmount", "b").unwrap();
    assert!(one.on("Mount", "c").unwrap_err().ends_with("stop them"));
    assert!(one.heal().is_empty() && one.on("Mount", "c").is_ok());
}

#[test]
fn bad_requests_get_clear_errors() {
    let (fake, one, _two) = engines();
    one.0
        .create(
            &"pvc".parse().unwrap(),
            &Spec {
                kubernetes: Some(true.into()),
                ..Spec::default()
            },
            None,
        )
        .unwrap();

    for (call, body, error) in [
        ("Create", json!({ "Name": "../a" }), "cannot be the name"),
        ("Create", json!({ "Name": "data:a" }), "cannot be the name"),
        (
            "Create",
            json!({ "Name": "a", "Opts": { "sise": "1G" } }),
            "no option \"sise\"",
        ),
        (
            "Create",
            json!({ "Name": "a", "Opts": { "exclusive": "yes" } }),
            "true or false",
        ),
        (
            "Create",
            json!({ "Name": "a", "Opts": { "from": "none" } }),
            "no volume none",
        ),
        (
            "Create",
            json!({ "Name": "pvc", "Opts": { "exclusive": "true" } }),
            "not exclusive",
        ),
        ("Remove", json!({ "Name": "pvc" }), "Kubernetes"),
        ("Mount", json!([1]), "cannot be the name"),
        ("Other", Value::Null, "no call"),
    ] {
        assert!(
            one.call(call, &body).unwrap_err().contains(error),
            "{call} {body}"
        );
    }

    assert!(
        one.send(b"POST / HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n")
            .unwrap_err()
            .contains("too long")
    );
    assert!(
        read_request(&mut b"POST /".chain(io::repeat(b'a')))
            .unwrap_err()
            .message
            .contains("too long")
    );
    assert_eq!(one.0.names(FS_NAME).unwrap().len(), 2);
    std::fs::remove_file(&one.0.site.docker_socket).unwrap();
    assert!(one.1.must_start_again() && fake.state().tenancies.is_empty());
}

#[test]
fn lookups_answer_while_the_cluster_hangs() {
    let (fake, one, _two) = engines();
    // Each request to the daemon waits for this lock.
    let _hang = fake.state();
    std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(one.on("Get", "").unwrap()["Volume"]["Name"], "db"));
        scope.spawn(|| assert_eq!(one.on("List", "").unwrap()["Volumes"][0]["Name"], "db"));
        scope.spawn(|| one.on("Path", "").unwrap());
        one.call("Get", &json!({ "Name": "local" })).unwrap_err();
    });
}

#[test]
fn a_second_site_creates_no_namesake() {
    let fake = Fake::new();
    let one = Engine::new(&fake, "n1");
    std::fs::create_dir(fake.dir("copy")).unwrap();
    one.0
        .create(&"copy:db".parse().unwrap(), &Spec::default(), None)
        .unwrap();
    fake.state().replicas.push(crate::Replica {
        fs: "copy".into(),
        is_promoted: false,
        names: vec!["db".into()],
    });
    one.on("Get", "").unwrap();
    for call in ["Create", "Mount"] {
        assert!(one.on(call, "a").unwrap_err().contains("promote copy"));
    }

    fake.state().replicas[0].is_promoted = true;
    one.on("Create", "").unwrap();
    let path = fake.dir("copy").join("volumes/db/data");
    assert_eq!(one.on("Mount", "a"), Ok(json!({ "Mountpoint": path })));
    one.on("Unmount", "a").unwrap();
    assert!(fake.state().tenancies.is_empty());
}

/// Docker repeats a broken call without its body.
#[test]
fn a_repeated_mount_counts_as_an_outage() {
    let fake = Fake::new();
    // The driver clears the note as soon as the cluster answers.
    fake.state().is_down = true;
    let one = Engine::new(&fake, "n1");
    let answer = one.send(b"POST /VolumeDriver.Mount HTTP/1.1\r\nContent-Length: 0\r\n\r\n");
    assert!(answer.unwrap_err().starts_with(engine::OUTAGE));
    assert!(one.0.site.run_dir.join("docker-failure").exists());
}

/// Docker gives up a call that has waited for 30 s, so the next driver never hears of it.
#[test]
fn a_new_driver_looks_for_failed_starts() {
    let (fake, one, _two) = engines();
    one.on("Mount", "a").unwrap();
    drop(one);

    fake.state().is_down = true;
    let next = Engine::new(&fake, "n1");
    let note = std::fs::read_to_string(next.0.site.run_dir.join("docker-failure")).unwrap();
    assert!(note.starts_with(&format!("{} ", std::process::id())));
}

/// Plays Docker's API for containers with an id, a state, a policy and an error. All but the one
/// named `foreign` have a volume of the plugin under test.
fn serve_containers(listener: &UnixListener, containers: &[[&str; 4]]) {
    for mut stream in listener.incoming().flatten() {
        let (path, _) = read_request(&mut stream).unwrap();
        let body = match containers.iter().find(|[id, ..]| path.contains(id)) {
            Some([id, _, policy, error]) => json!({
                "Mounts": [{"Driver": if *id == "foreign" { "other" } else { "docker" }}],
                "HostConfig": {"RestartPolicy": {"Name": policy}},
                "State": {"Error": error},
            }),
            None => Value::from_iter(containers.iter().map(
                |[id, state, ..]| json!({"Id": id, "State": state, "Mounts": [{"Name": state}]}),
            )),
        };
        write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}").unwrap();
    }
}

#[test]
fn an_unanswered_mount_is_repeated() {
    let error = r#"error while mounting volume '': Post "http://plugin.moby.localhost/VolumeDriver.Mount": EOF"#;
    let refusal = "error while mounting volume '': VolumeDriver.Mount: there is no volume db";
    let containers = [
        ["victim", "exited", "always", error],
        ["foreign", "exited", "always", error],
        ["refused", "exited", "always", refusal],
    ];
    let fake = Fake::new();
    let socket = fake.dir("engine.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || serve_containers(&listener, &containers));

    engine::start_waiting(&fake.node("n1"), &socket).unwrap();
    let event = "started the container victim, which has waited for its volume";
    assert_eq!(fake.state().events, [event]);
}

#[test]
fn only_victims_of_an_outage_start() {
    let containers = [
        ["victim", "exited", "unless-stopped", engine::OUTAGE],
        ["stopped", "exited", "always", ""],
        ["broken", "exited", "always", "no such program"],
        ["job", "exited", "no", engine::OUTAGE],
        ["new", "created", "always", engine::OUTAGE],
        ["twin", "created", "always", engine::OUTAGE],
    ];
    let fake = Fake::new();
    let socket = fake.dir("engine.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || serve_containers(&listener, &containers));

    engine::start_waiting(&fake.node("n1"), &socket).unwrap();
    let event = |id| format!("started the container {id}, which has waited for its volume");
    assert_eq!(fake.state().events, ["victim", "new"].map(event));

    // Only the twin is left at the next outage.
    let socket = fake.dir("later.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || serve_containers(&listener, &containers[5..]));
    engine::start_waiting(&fake.node("n1"), &socket).unwrap();
    assert_eq!(fake.state().events.len(), 2);
}

/// Asks for the removal of `db` again and again, while each request to the daemon fails once.
fn refuse_removal_despite_failures(fake: &Fake, engine: &Engine) {
    for requests in 0..30 {
        fake.state().requests_until_failure = Some(requests);
        let removed = engine.on("Remove", "");
        assert!(removed.is_err(), "request {requests} has failed");
    }
    assert!(fake.dir(FS_NAME).join("volumes/db/data").exists());
}

#[test]
fn a_failed_look_removes_no_claimed_volume() {
    let (fake, one, _two) = engines();
    let name = Name::new(FS_NAME, "db").unwrap();
    let claim = |spec: &mut Spec| spec.kubernetes = Some(json!({}));
    one.0.update(&name, &claim).unwrap();
    refuse_removal_despite_failures(&fake, &one);
}

#[test]
fn a_failed_look_evicts_no_absent_node() {
    let (fake, one, two) = engines();
    one.on("Mount", "a").unwrap();
    for (_, tenancy, _) in &mut fake.state().tenancies {
        tenancy.is_up = false;
        tenancy.is_held = false;
    }
    refuse_removal_despite_failures(&fake, &two);
}
