//! `pulsar du`: the space below a directory, from its quota or from a scan.
//!
//! Invariant: a scan that could not read everything says "at least", has no account in its JSON,
//! and exits with 1.

mod walk;

use super::DaemonChoice;
use super::directories::{self, show_dir};
use super::quota::{self, Location};
use crate::show::progress::Bar;
use crate::show::terminal::Stream;
use crate::show::{json, tables};
use clap::Args;
use failure::{Context, Outcome};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{Uid, User};
use reports::names::show_name;
use reports::quotas::{QuotaList, QuotaStatus};
use reports::size::human;
use reports::status::SCHEMA_VERSION;
use rustix::io::Errno;
use serde::Serialize;
use std::cmp::Reverse;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use walk::{Observer, Usage};

/// The line of progress changes after this many files.
const FILES_PER_STEP: u64 = 32;
/// The most paths in each list of the JSON. Standard error names all.
const PATHS_MAX: usize = 100;

#[derive(Debug, Args)]
pub(super) struct DuArgs {
    /// A directory, as a path below a mount or as FS:/PATH
    dir: PathBuf,
    /// Scan the directory even if it has a quota, to list its largest subdirectories and owners
    #[arg(long)]
    scan: bool,
    /// How many subdirectories and owners a scan lists
    #[arg(long, value_name = "N", default_value = "10")]
    top: NonZeroUsize,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A scan has the keys of a quota too, so that a script finds the sum in the same place.
#[derive(Serialize)]
struct ScanReport {
    #[serde(flatten)]
    quota: QuotaList,
    scan: Scan,
}

#[derive(Default, Serialize)]
struct Scan {
    is_complete: bool,
    #[serde(flatten)]
    total: Usage,
    directories: Vec<Subdirectory>,
    omitted_directories: usize,
    owners: Vec<Owner>,
    omitted_owners: usize,
    unreadable: Vec<Unreadable>,
    unreadable_count: u64,
    other_mounts: Vec<String>,
}

#[derive(Serialize)]
struct Subdirectory {
    name: String,
    #[serde(flatten)]
    usage: Usage,
}

#[derive(Serialize)]
struct Owner {
    uid: u32,
    user: Option<String>,
    #[serde(flatten)]
    usage: Usage,
}

#[derive(Serialize)]
struct Unreadable {
    path: String,
    error: String,
}

/// Shows the progress of a scan, and collects its gaps.
struct Reporter {
    bar: Bar,
    /// The number of files according to the quota; 0 without one.
    expected_files: u64,
    scan: Scan,
}

impl Observer for Reporter {
    fn counted(&mut self, total: Usage) {
        let Usage { used_bytes, files } = total;
        if files.is_multiple_of(FILES_PER_STEP) {
            let text = format!("scanned {files} files with {}", human(used_bytes));
            // A directory that has grown has no known end any more.
            let has_end = files < self.expected_files;
            let end = if has_end { self.expected_files } else { 0 };
            self.bar.show(&text, files, end);
        }
    }

    fn cannot_read(&mut self, path: String, error: Errno) {
        let error = std::io::Error::from(error).to_string();
        self.bar.note(&format!("cannot read {path}: {error}"));
        self.scan.unreadable_count += 1;
        if self.scan.unreadable.len() < PATHS_MAX {
            self.scan.unreadable.push(Unreadable { path, error });
        }
    }

    fn passed_mount(&mut self, path: String) {
        self.bar
            .note(&format!("{path} is another mount, and does not count"));
        if self.scan.other_mounts.len() < PATHS_MAX {
            self.scan.other_mounts.push(path);
        }
    }
}

pub(super) fn run(place: &DaemonChoice, args: &DuArgs) -> Outcome<u8> {
    let dir = directories::on_this_machine(place, &args.dir)?;
    let location = Location::of(&dir)?;
    let subject = location.subject;
    let mut quota = QuotaList {
        schema_version: SCHEMA_VERSION,
        ..QuotaList::default()
    };
    if !location.is_in_snapshot {
        quota = quota::list(place, location.fs, Some(subject))?;
    }
    if !args.scan && !quota.accounts.is_empty() {
        return show_account(&quota, args);
    }

    let expected_files = quota.accounts.first().map_or(0, |account| account.files);
    let scan = scan(&dir, args, expected_files)?;
    let code = u8::from(!scan.is_complete);
    if !args.json {
        show_scan(&scan, &args.dir);
        return Ok(code);
    }

    if quota.accounts.is_empty() && scan.is_complete {
        quota.is_counting = false;
        quota.accounts.push(QuotaStatus {
            subject,
            path: None,
            used_bytes: scan.total.used_bytes,
            limit_bytes: None,
            files: scan.total.files,
            limit_files: None,
        });
    }
    json(&ScanReport { quota, scan })?;
    Ok(code)
}

fn show_account(quota: &QuotaList, args: &DuArgs) -> Outcome<u8> {
    if args.json {
        json(quota)?;
        return Ok(0);
    }

    if let Some(account) = quota.accounts.first() {
        let used = human(account.used_bytes);
        say_verbatim!("{used}\t{} files\t{}", account.files, show_dir(&args.dir));
    }
    quota::warn_of_count(quota);
    if Stream::Output.screen().is_some() {
        tell!("add --scan to list its largest subdirectories and owners");
    }
    Ok(0)
}

fn scan(dir: &Path, args: &DuArgs, expected_files: u64) -> Outcome<Scan> {
    // A deep tree can need a descriptor for each level. The walk reports it if they run out.
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }

    let mut reporter = Reporter {
        bar: Bar::default(),
        expected_files,
        scan: Scan::default(),
    };
    let sums = walk::walk(dir, &mut reporter).map_err(std::io::Error::from);
    reporter.bar.clear();
    let sums = sums.context(|| format!("cannot read {}", show_dir(&args.dir)))?;

    let mut scan = reporter.scan;
    scan.is_complete = scan.unreadable_count == 0;
    scan.total = sums.total;

    let mut directories = sums.directories;
    scan.omitted_directories = keep_largest(&mut directories, args.top);
    for (name, usage) in directories {
        scan.directories.push(Subdirectory { name, usage });
    }

    let mut owners = Vec::from_iter(sums.owners);
    scan.omitted_owners = keep_largest(&mut owners, args.top);
    for (uid, usage) in owners {
        let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
        let user = user.map(|user| show_name(user.name.as_bytes()));
        scan.owners.push(Owner { uid, user, usage });
    }
    Ok(scan)
}

/// Returns the number of the others.
fn keep_largest<T>(parts: &mut Vec<(T, Usage)>, count: NonZeroUsize) -> usize {
    parts.sort_by_key(|(_, usage)| Reverse(*usage));
    let omitted = parts.len().saturating_sub(count.get());
    parts.truncate(count.get());
    omitted
}

fn show_scan(scan: &Scan, dir: &Path) {
    let Usage { used_bytes, files } = scan.total;
    let bound = if scan.is_complete { "" } else { "at least " };
    let dir = show_dir(dir);
    say_verbatim!("{bound}{}\t{files} files\t{dir}", human(used_bytes));

    let mut directories = Vec::new();
    for directory in &scan.directories {
        directories.push((format!("{}/", directory.name), directory.usage));
    }
    if !directories.is_empty() {
        let rest = match scan.omitted_directories {
            0 => "(directly in it)".into(),
            omitted => format!("(directly in it, and {omitted} more)"),
        };
        show_parts("DIRECTORY", directories, &rest, scan.total);
    }

    let mut owners = Vec::new();
    for owner in &scan.owners {
        let name = owner.user.clone().unwrap_or_else(|| owner.uid.to_string());
        owners.push((name, owner.usage));
    }
    let rest = format!("({} more)", scan.omitted_owners);
    show_parts("OWNER", owners, &rest, scan.total);

    if !scan.is_complete {
        let count = scan.unreadable_count;
        let paths = if count == 1 { "path" } else { "paths" };
        tell!("these figures are too low, because {count} {paths} could not be read");
    }
}

/// Prints a table that adds up to the total. Its last row, `rest`, has all that the others lack.
fn show_parts(head: &str, mut parts: Vec<(String, Usage)>, rest: &str, total: Usage) {
    let mut left = total;
    for (_, usage) in &parts {
        left.used_bytes -= usage.used_bytes;
        left.files -= usage.files;
    }
    if left.files > 0 {
        parts.push((rest.into(), left));
    }

    let mut rows = Vec::new();
    for (name, Usage { used_bytes, files }) in parts {
        let percent = 100.0 * used_bytes as f64 / total.used_bytes.max(1) as f64;
        let share = format!("{percent:.0}%");
        rows.push(vec![name, human(used_bytes), share, files.to_string()]);
    }

    let columns = Stream::Output.screen().map(|screen| screen.columns);
    let heads = [head, "USED", "SHARE", "FILES"];
    let table = tables::render(tables::Narrow::DEFAULT, &heads, &rows, columns);
    say_verbatim!("\n{table}");
}
