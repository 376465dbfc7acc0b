//! `pulsar top`: the work of this node's layers, and the programs that cause it.

mod programs;

use super::DaemonChoice;
use crate::show::fit;
use crate::show::tables::{self, Narrow};
use crate::show::terminal::{Screen, Stream};
use clap::Args;
use daemon::control::Request;
use daemon::control::client::QUICK;
use daemon::rates::{Report, Waited};
use failure::{Context, Outcome};
use programs::{Programs, Sort, Watch};
use reports::answer::{Answer, Work};
use reports::programs::CountStep;
use serde::Serialize;
use std::io::IsTerminal;
use std::time::Duration;

const HEADS: [&str; 5] = ["PER SECOND", "MB/S", "MEDIAN MS", "99 % MS", "AT ONCE"];
/// Fixed widths keep the columns in place between two reports.
const WIDE_CELLS: [usize; 5] = [10; 5];
const NARROW_CELLS: [usize; 5] = [10, 5, 9, 7, 7];
/// The width of the table with [`WIDE_CELLS`].
const WIDE_COLUMNS: usize = 93;

#[derive(Clone, Debug, Args)]
pub(super) struct TopArgs {
    /// Seconds between two reports
    #[arg(long, short = 'd', value_name = "SECONDS", default_value = "2", value_parser = delay)]
    delay: Duration,
    /// Number of reports [default: until interrupted on a terminal, otherwise 1]
    #[arg(long, short = 'n', value_name = "COUNT")]
    count: Option<u64>,
    /// List the programs of all nodes. The table of the layers still shows this node
    #[arg(long, short)]
    all: bool,
    /// What makes a program or a file the busiest; load is a mix of the others
    #[arg(long, value_name = "BY", default_value = "load")]
    sort: Sort,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// One line of `--json`.
#[derive(Serialize)]
struct TopReport {
    #[serde(flatten)]
    layers: Report,
    #[serde(flatten)]
    programs: Programs,
}

fn delay(text: &str) -> Result<Duration, String> {
    let text = text.trim().trim_end_matches('s').trim_end();
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.1..=3600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or_else(|| "expected a number of seconds from 0.1 to 3600".into())
}

/// A number with about three digits.
fn short(number: f64) -> String {
    match number {
        n if n >= 100.0 => format!("{n:.0}"),
        n if n >= 10.0 => format!("{n:.1}"),
        n if n >= 0.01 => format!("{n:.2}"),
        n => format!("{n:.3}"),
    }
}

fn fetch(place: &DaemonChoice) -> Outcome<Work> {
    expect_answer!(place.client()?.call(Request::Work, QUICK)?, Answer::Work(work) => Ok(work))
}

fn table(report: &Report, screen: Option<Screen>) -> String {
    let columns = screen.map(|screen| screen.columns);
    let is_narrow = columns.is_some_and(|columns| columns < WIDE_COLUMNS);
    let widths = if is_narrow { NARROW_CELLS } else { WIDE_CELLS };
    let name_width = if is_narrow { 23 } else { 24 };
    let cells = |layer: &str, name: &str, numbers: [String; 5]| {
        let mut cells = vec![format!("{layer:9}{name:name_width$}")];
        for (number, width) in numbers.iter().zip(widths) {
            cells.push(format!("{number:>width$}"));
        }
        cells
    };

    let mut rows = Vec::new();
    let mut layer = "";
    for row in &report.work {
        let shown = if row.layer == layer { "" } else { &row.layer };
        layer = &row.layer;
        let moved = if row.bytes_per_s > 0.0 {
            short(row.bytes_per_s / 1e6)
        } else {
            String::new()
        };
        let numbers = [
            short(row.per_s),
            moved,
            short(row.median_ms),
            short(row.p99_ms),
            short(row.at_once),
        ];
        rows.push(cells(shown, &row.name, numbers));
    }

    let heads = cells("", "", HEADS.map(String::from));
    let heads = Vec::from_iter(heads.iter().map(String::as_str));
    tables::render(Narrow::DEFAULT, &heads, &rows, columns)
}

/// Omits the least busy rows, until the heading no longer scrolls away.
fn render_one_screen(mut report: Report, screen: Screen) -> String {
    let mut hint = "";
    loop {
        let text = fit::wrap(&(render(&report, Some(screen)) + hint), screen.columns);
        let Report { work, waits, .. } = &mut report;
        // The cursor needs a line too.
        if text.lines().count() < screen.lines || work.len() <= 1 && waits.is_empty() {
            return text;
        }

        hint = "\nthese are the busiest; 'pulsar top -n 1' shows all";
        if 2 * waits.len() > work.len() {
            remove_least(waits, |waited| waited.per_s);
        } else {
            remove_least(work, |row| row.at_once);
        }
    }
}

fn remove_least<T>(rows: &mut Vec<T>, load: fn(&T) -> f64) {
    let least = (0..rows.len()).min_by(|a, b| load(&rows[*a]).total_cmp(&load(&rows[*b])));
    if let Some(least) = least {
        rows.remove(least);
    }
}

fn render(report: &Report, screen: Option<Screen>) -> String {
    let mut lines = vec![format!(
        "{}, during the last {:.1} s",
        report.node, report.seconds
    )];
    if report.work.is_empty() {
        lines.push("no work".into());
        return lines.join("\n");
    }

    lines.push(table(report, screen));
    if !report.waits.is_empty() {
        lines.push(String::new());
    }
    for Waited {
        node,
        held_by,
        per_s,
    } in &report.waits
    {
        lines.push(format!(
            "{node} waits for tokens of {held_by}, {} times per second",
            short(*per_s)
        ));
    }

    lines.join("\n")
}

/// The programs follow the layers, whose lines scripts already read.
fn render_all(report: TopReport, must_fit: bool) -> String {
    let TopReport { layers, programs } = report;
    let (text, below) = match Stream::Output.screen() {
        Some(mut screen) if must_fit => {
            let below = programs.lines_for_half(screen);
            screen.lines = screen.lines.saturating_sub(below.len());
            (render_one_screen(layers, screen), below)
        }
        screen => (render(&layers, screen), programs.lines(screen)),
    };

    let mut lines = vec![Stream::Output.wrap(&text)];
    lines.extend(below);
    lines.join("\n")
}

pub(super) fn run(place: &DaemonChoice, args: &TopArgs) -> Outcome<u8> {
    let redraws = std::io::stdout().is_terminal() && !args.json;
    let count = args.count.unwrap_or(if redraws { u64::MAX } else { 1 });
    let mut earlier = fetch(place)?;
    let watch = Watch::new(place, args.sort, args.all);
    watch.renew();

    for number in 1..=count {
        watch.wait(args.delay);
        let now = fetch(place)?;
        let step = if number == count {
            CountStep::Finish
        } else {
            CountStep::Report
        };
        let report = TopReport {
            layers: Report::new(&earlier, &now),
            programs: watch.report(&now.node, step),
        };

        if args.json {
            let line = serde_json::to_string(&report);
            say_verbatim!(
                "{}",
                line.context(|| "cannot encode the output as JSON".into())?
            );
        } else {
            // Clears the screen and moves the cursor to the top.
            let clear = if redraws { "\x1b[H\x1b[2J" } else { "" };
            say_verbatim!("{clear}{}", render_all(report, count > 1));
        }
        earlier = now;
    }

    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::shell::meter::Reading;
    use reports::answer::Waits;
    use reports::status::SCHEMA_VERSION;

    fn work(uptime_ms: u64, writes: u64) -> Work {
        // A range of durations that ends at 1.024 ms.
        let times = (0..40)
            .map(|range| if range == 39 { writes } else { 0 })
            .collect();
        let meter = Reading {
            layer: "files".into(),
            name: "write".into(),
            bytes: writes * 4096,
            nanos: writes * 1_000_000,
            times,
            ..Reading::default()
        };

        let waits = vec![Waits {
            node: "n1".into(),
            held_by: "n2".into(),
            times: writes / 10,
        }];
        Work {
            schema_version: SCHEMA_VERSION,
            node: "n1".into(),
            uptime_ms,
            meters: vec![meter],
            waits,
            asked: vec!["n1".into()],
            ..Work::default()
        }
    }

    #[test]
    fn reports_show_rates_between_two_readings() {
        let report = Report::new(&work(5_000, 100), &work(7_000, 1_100));
        let text = render(&report, None);
        assert!(text.starts_with("n1, during the last 2.0 s\n"), "{text}");
        let row: Vec<&str> = text.lines().nth(2).unwrap().split_whitespace().collect();
        assert_eq!(
            row,
            ["files", "write", "500", "2.05", "1.02", "1.02", "0.50"]
        );
        assert!(
            text.ends_with("n1 waits for tokens of n2, 50.0 times per second"),
            "{text}"
        );
    }

    #[test]
    fn the_busiest_rows_fill_one_screen() {
        let mut now = work(2_000, 1_000);
        for number in 1..40 {
            let mut meter = work(2_000, number).meters.remove(0);
            meter.name = format!("call {number}");
            now.meters.insert(0, meter);
        }
        let report = Report::new(&work(1_000, 0), &now);
        let piped = render(&report, None);
        assert!(
            piped
                .lines()
                .skip(1)
                .take(41)
                .all(|line| line.len() == WIDE_COLUMNS)
        );

        let screen = Screen {
            columns: 80,
            lines: 24,
        };
        let text = render_one_screen(report, screen);
        assert_eq!(text.lines().count(), 23, "{text}");
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        for part in HEADS.into_iter().chain(["write", "call 39", "n1 waits"]) {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn counters_reset_after_a_restart() {
        let report = Report::new(&work(60_000, 5_000), &work(1_000, 100));
        assert_eq!(report.work[0].per_s, 100.0);
        assert_eq!(
            render(&Report::new(&work(1_000, 7), &work(2_000, 7)), None),
            "n1, during the last 1.0 s\nno work"
        );
    }

    #[test]
    fn delays_are_seconds_within_limits() {
        assert_eq!(delay("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(delay(" 2s "), Ok(Duration::from_secs(2)));
        for bad in ["0", "-1", "x", "nan", "1e9", ""] {
            assert!(delay(bad).is_err(), "{bad}");
        }
    }
}
