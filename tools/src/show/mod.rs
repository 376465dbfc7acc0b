//! Prints the results of commands: tables, JSON, the status, and progress.

mod classes;
pub(crate) mod fit;

pub(crate) mod progress;
pub(crate) mod status;
pub(crate) mod tables;
pub(crate) mod terminal;

use failure::{Context, Outcome};
use tables::Narrow;
use terminal::Stream;

/// Prints a table with columns that are as wide as needed.
pub(crate) fn table(heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    table_with(Narrow::DEFAULT, heads, rows);
}

/// The same, with a choice of the columns for a narrow terminal.
pub(crate) fn table_with(
    narrow: Narrow,
    heads: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) {
    let columns = Stream::Output.screen().map(|screen| screen.columns);
    say!(
        "{}",
        tables::render(narrow, heads, &Vec::from_iter(rows), columns)
    );
}

/// Prints a value as JSON.
pub(crate) fn json(value: &impl serde::Serialize) -> Outcome<()> {
    say_verbatim!(
        "{}",
        serde_json::to_string_pretty(value).context(|| "cannot encode the output as JSON".into())?
    );
    Ok(())
}
