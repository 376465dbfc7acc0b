use super::*;

const SHORT: Duration = Duration::from_millis(60);
const HERE: u64 = 10;
const OTHER: u64 = 11;

fn file(node: u64) -> Target {
    Target {
        node,
        generation: 1,
        is_directory: false,
    }
}

/// `a` and `b` lead to the files 1 and 2, and `gone` is missing.
fn filled(now: Instant, mount_state: Arc<MountState>) -> Names {
    let mut names = Names::new(mount_state);
    names.tell(now, (HERE, b"a"), file(1), SHORT, false);
    names.tell(now, (HERE, b"b"), file(2), LIFETIME_MAX, false);
    names.tell(now, (HERE, b"gone"), Target::MISSING, SHORT, true);
    names
}

fn suspects(names: &Names, now: Instant) -> Vec<String> {
    let mut all: Vec<_> = names
        .suspects(now, HERE)
        .0
        .iter()
        .map(|(name, _)| String::from_utf8_lossy(name).into_owned())
        .collect();
    all.sort();
    all
}

#[test]
fn only_revoked_and_missing_names_are_suspects() {
    let now = Instant::now();
    let mut names = filled(now, Arc::default());
    names.revoke(now, 2);
    assert!(
        !names.is_shut(HERE),
        "a name changes only with its directory"
    );
    names.revoke(now, HERE);
    assert!(names.is_shut(HERE) && !names.is_shut(OTHER));
    assert_eq!(suspects(&names, now), ["b", "gone"]);
    assert_eq!(suspects(&names, now + SHORT + LATE), ["b"]);
}

#[test]
fn a_check_covers_no_later_revocation() {
    let now = Instant::now();
    let mut names = filled(now, Arc::default());
    names.revoke(now, HERE);
    let early = names.last();
    let NameBarrier::Unchecked(event) = names.name_barrier(HERE, early) else {
        panic!("the barrier is shut")
    };

    names.revoke(now, HERE);
    names.open(HERE, event, None);
    assert!(
        matches!(names.name_barrier(HERE, early), NameBarrier::Open),
        "further changes do not starve a request"
    );
    assert!(matches!(
        names.name_barrier(HERE, names.last()),
        NameBarrier::Unchecked(_)
    ));
}

#[test]
fn shared_directories_admit_no_names() {
    let now = Instant::now();
    let mut names = Names::default();
    names.revoke_all();
    names.tell(now, (HERE, b"a"), file(1), SHORT, false);
    names.revoke(now, HERE);
    assert!(!names.admits(now + SHARED, HERE), "the barrier is shut");

    names.open(HERE, names.last(), None);
    assert_eq!(
        [
            names.admits(now, HERE),
            names.admits(now + SHARED, HERE),
            names.admits(now, OTHER)
        ],
        [false, true, true]
    );
}

#[test]
fn readers_shut_a_barrier_during_changes() {
    let now = Instant::now();
    let mut names = filled(now, Arc::default());
    assert!(!names.share(now, HERE));
    names.begin_change(HERE, &[b"new"]);
    assert!(
        !names.share(now, HERE),
        "the kernel has not cached that name"
    );

    names.begin_change(HERE, &[b"a"]);
    names.end_change(now, HERE);
    assert!(!names.share(now + LATE, HERE));
    assert!(names.share(now, HERE) && names.is_shut(HERE));

    let change = names.suspects(now, HERE).1.unwrap();
    assert_eq!(
        [now, now + LATE].map(|now| names.is_pending(now, HERE, &change)),
        [true, false]
    );
}

#[test]
fn a_short_reply_shortens_no_record() {
    let now = Instant::now();
    let mut names = filled(now, Arc::default());
    names.tell(now, (HERE, b"b"), file(2), SHORT, false);
    assert_eq!(
        names.get(HERE, b"b").map(|record| record.until),
        Some(now + LIFETIME_MAX + LATE)
    );
}

#[test]
fn records_end_with_lifetime_or_inode() {
    let now = Instant::now();
    let mount_state = Arc::new(MountState::create().unwrap());
    let mut names = filled(now, mount_state.clone());
    names.sweep(now + SHORT + LATE);
    assert_eq!(
        (
            mount_state.names().len(),
            names.lead_to(1),
            names.lead_to(2)
        ),
        (1, false, true)
    );

    names.forget(2);
    names.sweep(now + SHORT + LATE);
    assert!(
        names.directories.is_empty() && names.places.is_empty() && mount_state.names().is_empty()
    );
}

#[test]
fn the_next_daemon_suspects_all_names() {
    let now = Instant::now();
    let mount_state = Arc::new(MountState::create().unwrap());
    let long = "n".repeat(255);
    filled(now, mount_state.clone()).tell(
        now,
        (HERE, long.as_bytes()),
        file(3),
        LIFETIME_MAX,
        false,
    );

    let mut next = Names::new(mount_state.clone());
    next.revive(now, |_| Some(1));
    assert!(next.is_shut(HERE));
    assert_eq!(suspects(&next, now), ["a", "b", "gone", &long]);
    assert!(suspects(&next, now + LIFETIME_MAX + LATE).is_empty());
    assert_eq!(
        (
            next.get(HERE, b"b").map(|record| record.target),
            mount_state.names().len()
        ),
        (Some(file(2)), 4)
    );
}
