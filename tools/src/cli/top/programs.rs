//! The part of `pulsar top` that names the busiest programs and their files.
//!
//! Invariant: a daemon or a node that cannot name its programs costs a line in the report, and
//! never fails the command.

use super::short;
use crate::cli::DaemonChoice;
use crate::show::terminal::Screen;
use clap::ValueEnum;
use console::measure_text_width;
use daemon::control::Request;
use failure::Outcome;
use reports::answer::Answer;
use reports::programs::{CallCounts, CountStep, NodePrograms, ProgramName, ProgramOrder, Ranking};
use serde::Serialize;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The nodes stop counting unless they hear from the command every few seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The daemon waits for silent nodes, and for the paths of files.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(6);
const HEADS: [&str; 4] = ["CALLS/S", "READ MB/S", "WRITE MB/S", "FLUSHES/S"];
const NAMES_HEAD: &str = "PROGRAM AND ITS BUSIEST FILES";
/// Names get at least this many columns, even on a terminal that is too narrow for that.
const NAME_COLUMNS_MIN: usize = 20;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Sort {
    Load,
    Bytes,
    Calls,
    Flushes,
}

/// Lets one node count, or all of them.
pub(super) struct Watch<'a> {
    place: &'a DaemonChoice,
    viewer: u64,
    ranking: Ranking,
    all: bool,
}

impl Watch<'_> {
    pub(super) fn new(place: &DaemonChoice, sort: Sort, all: bool) -> Watch<'_> {
        let ranking = match sort {
            Sort::Load => Ranking::Load,
            Sort::Bytes => Ranking::Bytes,
            Sort::Calls => Ranking::Calls,
            Sort::Flushes => Ranking::Flushes,
        };
        Watch {
            place,
            viewer: RandomState::new().hash_one(std::process::id()),
            ranking,
            all,
        }
    }

    fn order(&self, step: CountStep) -> Outcome<Vec<NodePrograms>> {
        let order = ProgramOrder {
            viewer: self.viewer,
            step,
            ranking: self.ranking,
        };
        let all = self.all;
        let client = self.place.client()?;
        let answer = client.call(Request::Programs { order, all }, ANSWER_TIME_MAX)?;
        expect_answer!(answer, Answer::Programs { nodes } => Ok(nodes))
    }

    /// Begins to count, or continues.
    pub(super) fn renew(&self) {
        // The next report names a failure that lasts, and measures the time that was counted.
        let _ = self.order(CountStep::Count);
    }

    /// Waits while the nodes count.
    pub(super) fn wait(&self, delay: Duration) {
        let mut rest = delay;
        while rest > RENEWAL_INTERVAL {
            std::thread::sleep(RENEWAL_INTERVAL);
            rest -= RENEWAL_INTERVAL;
            self.renew();
        }
        std::thread::sleep(rest);
    }

    /// The programs since the last report. `node` is the name of this node.
    pub(super) fn report(&self, node: &str, step: CountStep) -> Programs {
        let nodes = self.order(step).unwrap_or_else(|failure| {
            let asked = if self.all { "all nodes" } else { node };
            vec![NodePrograms::missing(asked.into(), failure.message)]
        });
        Programs::new(nodes, self.all)
    }
}

/// The busiest programs between two reports.
#[derive(Debug, Default, Serialize)]
pub(super) struct Programs {
    programs: Vec<ProgramRow>,
    omitted_programs: usize,
    missing_nodes: Vec<MissingNode>,
    #[serde(skip)]
    names_nodes: bool,
}

#[derive(Debug, Serialize)]
struct ProgramRow {
    node: String,
    #[serde(flatten)]
    name: ProgramName,
    ended_processes: usize,
    #[serde(flatten)]
    rates: Rates,
    files: Vec<FileRow>,
}

#[derive(Debug, Serialize)]
struct FileRow {
    fs: String,
    inode: u64,
    path: Option<String>,
    #[serde(flatten)]
    rates: Rates,
}

#[derive(Debug, Serialize)]
struct MissingNode {
    node: String,
    reason: String,
}

#[derive(Debug, Serialize)]
struct Rates {
    calls_per_s: f64,
    read_bytes_per_s: f64,
    written_bytes_per_s: f64,
    flushes_per_s: f64,
}

impl Rates {
    fn new(counts: CallCounts, seconds: f64) -> Rates {
        Rates {
            calls_per_s: counts.calls as f64 / seconds,
            read_bytes_per_s: counts.read_bytes as f64 / seconds,
            written_bytes_per_s: counts.written_bytes as f64 / seconds,
            flushes_per_s: counts.flushes as f64 / seconds,
        }
    }

    /// The cells below [`HEADS`], with the gap that follows them.
    fn cells(&self) -> String {
        let numbers = [
            self.calls_per_s,
            self.read_bytes_per_s / 1e6,
            self.written_bytes_per_s / 1e6,
            self.flushes_per_s,
        ];
        let mut cells = String::new();
        for (number, head) in numbers.into_iter().zip(HEADS) {
            let text = if number > 0.0 {
                short(number)
            } else {
                "-".into()
            };
            cells += &format!("{text:>width$}  ", width = head.len());
        }
        cells
    }
}

impl ProgramRow {
    /// The phrases that say who the program is.
    fn phrases(&self, names_node: bool) -> Vec<String> {
        let name = &self.name;
        let mut first = match (name.pid, self.ended_processes) {
            (Some(pid), _) => format!("{}[{pid}]", name.command),
            (None, 0) => name.command.clone(),
            (None, ended) => format!("{} ({ended} ended)", name.command),
        };
        if names_node {
            first += &format!(" on {}", self.node);
        }

        let user = name.user.clone().or(name.uid.map(|uid| uid.to_string()));
        let mut phrases = vec![first];
        phrases.extend(user.map(|user| format!("user {user}")));
        phrases.extend(name.container.iter().map(|id| format!("container {id}")));
        phrases.extend(name.unit.iter().map(|unit| format!("unit {unit}")));
        phrases
    }

    /// Its lines, whose names have at most this many columns.
    fn lines(&self, names_node: bool, files_max: usize, columns: usize) -> Vec<String> {
        let mut lines = Vec::new();
        let mut cells = self.rates.cells();
        for text in fill(&self.phrases(names_node), columns) {
            lines.push(format!("{cells}{}", keep_ends(&text, columns)));
            cells = " ".repeat(cells.len());
        }

        for file in self.files.iter().take(files_max) {
            let name = match &file.path {
                Some(path) => format!("  {}:{path}", file.fs),
                None => format!("  {}: inode {}", file.fs, file.inode),
            };
            lines.push(file.rates.cells() + &keep_ends(&name, columns));
        }
        lines
    }
}

/// Joins phrases into as few lines as possible.
fn fill(phrases: &[String], columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for phrase in phrases {
        let joined = lines.last().map(|last| format!("{last}, {phrase}"));
        match joined.filter(|joined| measure_text_width(joined) <= columns) {
            Some(joined) => {
                lines.pop();
                lines.push(joined);
            }
            None => lines.push(phrase.clone()),
        }
    }
    lines
}

/// Cuts the middle out of a name that is too wide. The end of a path says most.
fn keep_ends(name: &str, columns: usize) -> String {
    if measure_text_width(name) <= columns {
        return name.into();
    }

    let start = console::truncate_str(name, columns / 3, "");
    let space = columns - measure_text_width(&start) - 1;
    let mut end = "";
    for (at, _) in name.char_indices().rev() {
        if measure_text_width(&name[at..]) > space {
            break;
        }
        end = &name[at..];
    }
    format!("{start}…{end}")
}

impl Programs {
    fn new(nodes: Vec<NodePrograms>, names_nodes: bool) -> Programs {
        let mut all = Programs {
            names_nodes,
            ..Programs::default()
        };
        let mut ranked = Vec::new();
        for report in nodes {
            let node = report.node;
            if let Some(reason) = report.obstacle {
                all.missing_nodes.push(MissingNode { node, reason });
                continue;
            }

            all.omitted_programs += report.omitted;
            let seconds = report.elapsed_ms.max(1) as f64 / 1000.0;
            for program in report.programs {
                let files = program.files.into_iter().map(|file| FileRow {
                    fs: file.fs,
                    inode: file.inode,
                    path: file.path,
                    rates: Rates::new(file.counts, seconds),
                });
                let row = ProgramRow {
                    node: node.clone(),
                    name: program.name,
                    ended_processes: program.ended,
                    rates: Rates::new(program.counts, seconds),
                    files: files.collect(),
                };
                ranked.push((program.counts.rank as f64 / seconds, row));
            }
        }

        ranked.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        all.programs.extend(ranked.into_iter().map(|(_, row)| row));
        all
    }

    /// All lines, which follow those of the layers.
    pub(super) fn lines(&self, screen: Option<Screen>) -> Vec<String> {
        self.some_lines(self.programs.len(), usize::MAX, screen)
    }

    /// Omits files and then programs, until the lines take at most half of the screen.
    pub(super) fn lines_for_half(&self, screen: Screen) -> Vec<String> {
        let mut shown = self.programs.len();
        let mut lines = self.lines(Some(screen));
        while lines.len() > screen.lines / 2 && shown > 0 {
            lines = self.some_lines(shown, 1, Some(screen));
            shown -= 1;
        }
        lines
    }

    fn some_lines(&self, shown: usize, files_max: usize, screen: Option<Screen>) -> Vec<String> {
        let heads = HEADS.join("  ") + "  ";
        let columns = screen.map_or(usize::MAX, |screen| screen.columns);
        let name_columns = columns.saturating_sub(heads.len()).max(NAME_COLUMNS_MIN);

        let mut lines = Vec::new();
        if shown > 0 {
            lines.push(heads + &keep_ends(NAMES_HEAD, name_columns));
        }
        for program in &self.programs[..shown] {
            lines.extend(program.lines(self.names_nodes, files_max, name_columns));
        }
        match self.omitted_programs + self.programs.len() - shown {
            0 => {}
            1 => lines.push("and 1 less busy program".into()),
            omitted => lines.push(format!("and {omitted} less busy programs")),
        }
        for MissingNode { node, reason } in &self.missing_nodes {
            let text = format!("the programs of {node} are missing: {reason}");
            let wrapped = crate::show::fit::wrap(&text, columns);
            lines.extend(wrapped.lines().map(String::from));
        }

        if !lines.is_empty() {
            lines.insert(0, String::new());
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reports::programs::{FileLoad, ProgramLoad};

    fn node(name: &str, elapsed_ms: u64, calls: impl Iterator<Item = u64>) -> NodePrograms {
        let program = |calls| {
            let counts = CallCounts {
                calls,
                rank: calls,
                ..CallCounts::default()
            };
            let file = FileLoad {
                fs: "data".into(),
                path: Some(format!("{}/end", "/日本".repeat(30))),
                counts,
                ..FileLoad::default()
            };
            ProgramLoad {
                name: ProgramName {
                    command: "postgres".into(),
                    pid: Some(7),
                    uid: Some(26),
                    unit: Some("postgresql@15-main.service".into()),
                    ..ProgramName::default()
                },
                ended: 0,
                counts,
                files: vec![file; 3],
            }
        };
        NodePrograms {
            node: name.into(),
            elapsed_ms,
            programs: calls.map(program).collect(),
            ..NodePrograms::default()
        }
    }

    #[test]
    fn the_busiest_programs_fill_half_a_screen() {
        let nodes = vec![
            node("n1", 4_000, 300..320),
            node("n2", 1_000, 200..201),
            NodePrograms::missing("n3".into(), "it is down"),
        ];
        let screen = Screen {
            columns: 80,
            lines: 24,
        };
        let lines = Programs::new(nodes, true).lines_for_half(screen);

        assert!(lines.len() <= 12, "{lines:#?}");
        assert!(lines.iter().all(|line| measure_text_width(line) <= 80));
        assert!(
            lines[2].ends_with("postgres[7] on n2, user 26"),
            "{lines:#?}"
        );
        assert!(lines[4].contains("data:/") && lines[4].ends_with("/end"));
        let end = [
            "and 19 less busy programs",
            "the programs of n3 are missing: it is down",
        ];
        assert_eq!(lines[lines.len() - 2..], end);
    }
}
