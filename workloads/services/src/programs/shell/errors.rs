//! Words the errors of the helper processes, and of the tools that they run.

use std::io;

/// Adds the failed step to an error.
pub(crate) fn failed(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}

/// Returns the output of a tool that has ended, or else the first line of its complaint.
pub(crate) fn printed_by(tool: &str, output: std::process::Output) -> io::Result<Vec<u8>> {
    let complaint = String::from_utf8_lossy(&output.stderr)
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned();
    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(io::Error::other(format!("{tool} says: {complaint}")))
    }
}
