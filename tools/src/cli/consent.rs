//! The one rule for a command that overwrites files on its way to another aim.
//!
//! The command first says what would go, on the standard error. It then asks on a terminal, unless
//! it has `--yes`. A script goes on.
//!
//! Excludes: the commands whose purpose is to delete (`leave`), and the refusals that bind scripts
//! too.

use clap::Args;
use failure::{Context, Outcome, bail};
use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal};

#[derive(Clone, Copy, Debug, Default, Args)]
pub(super) struct Consent {
    /// Do not ask before files are overwritten or programs stop. The command asks only on a
    /// terminal
    #[arg(long, short)]
    pub(super) yes: bool,
}

impl Consent {
    /// States the consequences, and fails if the user declines them. Without any, it asks nothing.
    pub(super) fn obtain(self, consequences: &[String]) -> Outcome<()> {
        let input = std::io::stdin();
        self.obtain_from(input.is_terminal().then(|| input.lock()), consequences)
    }

    /// The same for a command whose standard input is a stream.
    pub(super) fn obtain_in_pipe(self, consequences: &[String]) -> Outcome<()> {
        let mut terminal = None;
        if std::io::stderr().is_terminal() {
            terminal = File::open("/dev/tty").ok().map(BufReader::new);
        }
        self.obtain_from(terminal, consequences)
    }

    fn obtain_from(self, terminal: Option<impl BufRead>, consequences: &[String]) -> Outcome<()> {
        for line in consequences {
            tell!("{line}");
        }

        match terminal {
            Some(terminal) if !self.yes && !consequences.is_empty() => ask_to_continue(terminal),
            _ => Ok(()),
        }
    }
}

/// Fails unless the user answers with yes.
pub(super) fn ask_to_continue(mut terminal: impl BufRead) -> Outcome<()> {
    eprint!("Continue? [y/N] ");
    let mut typed = String::new();
    terminal
        .read_line(&mut typed)
        .context(|| "cannot read the confirmation".into())?;
    if !matches!(typed.trim().to_lowercase().as_str(), "y" | "yes") {
        bail!("nothing was changed");
    }
    Ok(())
}
