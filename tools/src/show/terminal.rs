//! Prints for a person on a terminal, or for a script.
//!
//! Invariant: a pipe, a file, and a terminal of unknown size get each text unchanged.

use super::fit;
use console::Term;
use std::io::Write;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Stream {
    Output,
    Errors,
}

/// The size of a terminal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    pub(crate) columns: usize,
    pub(crate) lines: usize,
}

impl Stream {
    pub(crate) fn screen(self) -> Option<Screen> {
        let terminal = match self {
            Stream::Output => Term::stdout(),
            Stream::Errors => Term::stderr(),
        };
        let (lines, columns) = terminal.size_checked()?;
        Some(Screen {
            columns: columns.into(),
            lines: lines.into(),
        })
    }

    /// Wraps a text to the width of a terminal.
    pub(crate) fn wrap(self, text: &str) -> String {
        match self.screen() {
            Some(screen) => fit::wrap(text, screen.columns),
            None => text.into(),
        }
    }

    pub(crate) fn print(self, text: &str) {
        self.print_verbatim(&self.wrap(text));
    }

    /// Prints a line, and ignores a closed pipe.
    pub(crate) fn print_verbatim(self, text: &str) {
        let _ = match self {
            Stream::Output => writeln!(std::io::stdout(), "{text}"),
            Stream::Errors => writeln!(std::io::stderr(), "{text}"),
        };
    }
}
