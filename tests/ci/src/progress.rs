//! Says how far a long run has come.

use std::time::Duration;

/// The work of a run. Checks differ by a factor of ten thousand, so each counts with the processor
/// time that it is expected to take.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    checks: usize,
    work_s: f64,
    ended: usize,
    done_s: f64,
}

impl Progress {
    pub(crate) fn expect(&mut self, work_s: f64) {
        self.checks += 1;
        self.work_s += work_s;
    }

    pub(crate) fn end(&mut self, work_s: f64) {
        self.ended += 1;
        self.done_s += work_s;
    }

    /// The start of a line, after this run has `taken` some time.
    pub(crate) fn show(&self, taken: Duration) -> String {
        let Progress {
            checks,
            work_s,
            ended,
            done_s,
        } = self;
        let percent = if ended == checks {
            100.0
        } else {
            (100.0 * done_s / work_s).floor().min(99.0)
        };
        format!(
            "[{percent:3} %, {ended:4} of {checks}, {:3} min] ",
            taken.as_secs() / 60
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dear_checks_count_more() {
        let mut progress = Progress::default();
        for work_s in [0.0, 10.0, 990.0, 0.0] {
            progress.expect(work_s);
        }

        let shown = [0.0, 10.0, 990.0, 0.0].map(|work_s| {
            progress.end(work_s);
            progress.show(Duration::from_secs(150))
        });
        let starts = [
            "[  0 %,    1 of 4,   2 min] ",
            "[  1 %,    2",
            "[ 99 %,    3",
            "[100 %,    4",
        ];
        assert!(
            shown
                .iter()
                .zip(starts)
                .all(|(line, start)| line.starts_with(start)),
            "{shown:?}"
        );
    }
}
