//! Plays the events of one name, and checks its corrections.

use super::*;

const DIR: File = File {
    ino: Ino(2),
    generation: 1,
    kind: FileKind::Directory,
};
const FILE: File = File {
    ino: Ino(3),
    generation: 7,
    kind: FileKind::File,
};
const WRITER: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const NOTHING: [&str; 0] = [];
const REWRITTEN: [&str; 2] = ["Modify", "Close"];
const NEW_FILE: [&str; 3] = ["Create", "Modify", "Close"];

fn name(changed: u64) -> Name {
    Name {
        dir: DIR,
        name: b"a".to_vec(),
        changed: Time::from_nanos(changed),
    }
}

fn create(changed: u64) -> Change {
    Change::Create {
        file: FILE,
        at: name(changed),
    }
}

fn delete(changed: u64) -> Change {
    Change::Delete {
        file: FILE,
        at: name(changed),
    }
}

fn close() -> Change {
    let link = Link {
        dir: DIR.ino,
        hash: 0,
        name: Some(b"a".to_vec()),
    };
    Change::Close {
        file: FILE,
        links: vec![link],
    }
}

struct Play {
    reported: Reported,
    now: Instant,
}

impl Play {
    fn new() -> Play {
        let now = Instant::now();
        Play {
            reported: Reported::new(now),
            now,
        }
    }

    fn tick(&mut self) -> Instant {
        self.now += Duration::from_millis(1);
        self.now
    }

    fn echo(&mut self, change: Change, writer: Option<NodeId>) {
        let at = self.tick();
        self.reported.echoed(&Report { change, at, writer }, at);
    }

    fn change_here(&mut self, generation: Option<u64>) {
        let now = self.tick();
        self.reported.changed_here(DIR.ino, b"a", generation, now);
    }

    fn find(&mut self, file: Option<File>) -> Finding {
        Finding {
            dir: DIR,
            name: b"a".to_vec(),
            file,
            is_written_here: false,
            is_open: false,
            at: self.tick(),
        }
    }

    /// Echoes corrections, and returns their kinds.
    fn correct(&mut self, changes: Vec<Change>) -> Vec<String> {
        let mut kinds = Vec::new();
        for change in changes {
            kinds.extend(format!("{change:?}").split(' ').next().map(String::from));
            self.echo(change, None);
        }
        kinds
    }

    fn recheck(&mut self, truth: Option<File>) -> Vec<String> {
        let mut kinds = Vec::new();
        while let Some((_, suspect)) = self.reported.take_suspects(1).pop() {
            let finding = self.find(truth);
            kinds.extend(self.correct(self.reported.recheck(suspect, &finding)));
        }
        kinds
    }

    fn gap(&mut self) -> Gap {
        let noticed = self.tick();
        Gap {
            since: Time::from_nanos(1),
            writers: [WRITER].into(),
            first_noticed: noticed,
            noticed,
        }
    }

    fn sweep(&mut self) -> Vec<String> {
        let gap = self.gap();
        let finding = self.find(Some(FILE));
        self.correct(self.reported.sweep(&gap, gap.since, &finding))
    }
}

#[test]
fn records_in_order_need_no_recheck() {
    let mut play = Play::new();
    play.echo(create(1), Some(WRITER));
    play.echo(delete(2), Some(OTHER));
    assert!(play.reported.take_suspects(1).is_empty());
}

#[test]
fn crossed_records_get_the_opposite_event() {
    let mut play = Play::new();
    play.echo(delete(2), Some(OTHER));
    play.echo(create(1), Some(WRITER));
    assert_eq!(play.recheck(None), ["Delete"]);
}

#[test]
fn an_overtaken_echo_gets_corrected() {
    let mut play = Play::new();
    play.change_here(None);
    play.echo(create(1), Some(WRITER));
    assert_eq!(play.recheck(None), ["Delete"]);

    play.echo(create(2), Some(WRITER));
    play.change_here(None);
    assert_eq!(play.recheck(None), NOTHING);
}

#[test]
fn a_lost_change_can_come_back() {
    let mut play = Play::new();
    play.echo(create(1), Some(WRITER));
    play.reported.doubt(&create(1));
    assert_eq!(play.recheck(None), ["Delete"]);

    play.reported.doubt(&create(1));
    assert_eq!(play.recheck(Some(FILE)), NEW_FILE);
    play.reported.doubt(&create(1));
    assert_eq!(play.recheck(Some(FILE)), NOTHING);
}

#[test]
fn a_later_event_outdates_a_finding() {
    let mut play = Play::new();
    play.reported.doubt(&create(1));
    let (_, suspect) = play.reported.take_suspects(1).remove(0);
    let finding = play.find(None);
    play.echo(create(2), Some(OTHER));
    assert_eq!(play.reported.recheck(suspect, &finding), []);
}

#[test]
fn a_sweep_reports_each_file_once() {
    let mut play = Play::new();
    assert_eq!(play.sweep(), NEW_FILE);
    assert_eq!(play.sweep(), REWRITTEN);

    play.change_here(Some(FILE.generation));
    assert_eq!(play.sweep(), REWRITTEN);
    play.change_here(None);
    assert_eq!(play.sweep(), NEW_FILE);
}

#[test]
fn only_earlier_writes_disprove_a_move() {
    let mut play = Play::new();
    let before_write = play.gap();
    play.echo(close(), Some(WRITER));
    let after_write = play.gap();

    let mut is_new = |gap, file| {
        let finding = play.find(Some(file));
        let changes = play.reported.sweep(gap, Time::default(), &finding);
        matches!(changes[..], [Change::Create { .. }, ..])
    };
    let replacement = File {
        generation: 5,
        ..FILE
    };
    assert!(!is_new(&after_write, FILE));
    assert!(is_new(&after_write, replacement));
    assert!(is_new(&before_write, FILE));
}

#[test]
fn a_doubtful_write_keeps_the_directory() {
    let mut play = Play::new();
    play.reported.doubt(&create(1));
    play.reported.doubt(&close());
    let (_, suspect) = play.reported.take_suspects(1).remove(0);
    assert_eq!(suspect.dir, Some(DIR));
}

#[test]
fn a_sweep_closes_no_other_writers_file() {
    let mut play = Play::new();
    play.echo(create(1), Some(OTHER));
    assert_eq!(play.sweep(), ["Modify"]);

    play.echo(create(2), Some(WRITER));
    assert_eq!(play.sweep(), REWRITTEN);
}

#[test]
fn no_correction_leaves_a_finished_file_unfinished() {
    let mut play = Play::new();
    play.echo(create(1), Some(OTHER));
    play.echo(close(), Some(OTHER));
    assert_eq!(play.sweep(), REWRITTEN);
    let own = play.reported.changed_inode(FILE, false);
    assert_eq!(play.correct(own), ["Attrib", "Modify", "Close"]);

    let gap = play.gap();
    let mut read_elsewhere = play.find(Some(FILE));
    read_elsewhere.is_open = true;
    assert_eq!(play.reported.sweep(&gap, gap.since, &read_elsewhere), []);
    let own = play.reported.changed_inode(FILE, true);
    assert_eq!(play.correct(own), ["Attrib"]);
}

#[test]
fn full_tables_fall_back_to_directories() {
    let mut play = Play::new();
    for number in 0..=NAMES_MAX {
        let at = Name {
            name: number.to_le_bytes().to_vec(),
            ..name(1)
        };
        let file = File {
            generation: number as u64,
            ..FILE
        };
        let change = Change::Create { file, at };
        play.reported.doubt(&change);
        play.echo(change, Some(WRITER));
    }
    assert_eq!(play.reported.names.len(), NAMES_MAX);
    assert_eq!(play.reported.suspects.len(), NAMES_MAX);
    assert_eq!(play.reported.contents.len(), NAMES_MAX);
    assert_eq!(play.reported.take_misreported(), [DIR.ino].into());
}
