//! Prints the results of commands: tables, JSON, the status, and progress.

pub(crate) mod progress;
pub(crate) mod status;

use node::failure::{Context, Outcome};

/// Prints a table with columns that are as wide as needed.
pub(crate) fn table(heads: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let rows = Vec::from_iter(
        [heads.iter().map(ToString::to_string).collect()]
            .into_iter()
            .chain(rows),
    );
    let width = |c: usize| {
        rows.iter()
            .filter_map(|r| r.get(c))
            .map(|s| s.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..heads.len()).map(width).collect();

    for row in &rows {
        let pad = |(cell, width): (&String, &usize)| {
            format!("{cell}{}", " ".repeat(width + 2 - cell.chars().count()))
        };
        let line: String = row.iter().zip(&widths).map(pad).collect();
        say!("{}", line.trim_end());
    }
}

/// Prints a value as JSON.
pub(crate) fn json(value: &impl serde::Serialize) -> Outcome<()> {
    say!(
        "{}",
        serde_json::to_string_pretty(value).context(|| "cannot encode the output as JSON".into())?
    );
    Ok(())
}
