//! Finds what a command would overwrite on this side: changes, files, and the services that use
//! them.
//!
//! Excludes: the question (`consent`), and the preview of a replication's orders (`daemon`).

use super::DaemonChoice;
use super::cluster::CHANGE;
use super::restore::Site;
use super::send::ask;
use daemon::control::Request;
use daemon::control::client::Client;
use daemon::control::transfer::Order;
use failure::Outcome;
use fs::transfer::OWN_DIRECTORY;
use reports::answer::Answer;
use reports::preview::{Contents, TargetPreview};
use reports::status::ServiceState;
use reports::transfer::TransferReport;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The running services whose directories overlap a path.
#[derive(Default)]
pub(super) struct Services {
    /// Those with a directory at the path, or below it.
    pub(super) within: Vec<String>,
    /// Those with a directory above it.
    pub(super) around: Vec<String>,
}

/// `path` begins at the root of the file system.
pub(super) fn services(client: &Client, fs: &str, path: &Path) -> Outcome<Services> {
    let answer = client.call(Request::Status, CHANGE)?;
    let status = expect_answer!(answer, Answer::Status(status) => status);
    let path = Path::new("/").join(path);
    let prefix = format!("{fs}:");

    let mut found = Services::default();
    for service in status.services {
        let uses_fs = service
            .fs
            .iter()
            .chain(&service.more_fs)
            .any(|own| own == fs);
        if !uses_fs || matches!(service.state, ServiceState::Stopped | ServiceState::Done) {
            continue;
        }

        let dirs = service
            .dirs
            .iter()
            .filter_map(|dir| dir.strip_prefix(&prefix));
        let dirs = Vec::from_iter(dirs.map(Path::new));
        if path.parent().is_none() || dirs.iter().any(|dir| dir.starts_with(&path)) {
            found.within.push(service.name);
        } else if dirs.iter().any(|dir| path.starts_with(dir)) {
            found.around.push(service.name);
        }
    }
    Ok(found)
}

/// Says what an order would overwrite or stop.
pub(super) fn of_order(client: &Client, order: &Order) -> Outcome<Vec<String>> {
    let answer = ask(client, Order::Preview(Box::new(order.clone())))?;
    let mut lines = expect_answer!(answer, Answer::Transfer(TransferReport::Preview(all)) => all);

    if let Order::Demote { fs } = order
        && !lines.is_empty()
    {
        let names = services(client, fs, Path::new("/"))?.within;
        if !names.is_empty() {
            lines.push(format!("These services stop: {}.", names.join(", ")));
        }
    }
    Ok(lines)
}

/// Says what a receiver undoes when it returns a directory to a snapshot.
pub(super) fn of_rollback(site: &Site, snapshot: &str) -> Outcome<Vec<String>> {
    // A count that fails must not block a fail-over.
    let changes = match site.changes_since(snapshot).ok() {
        Some(changes) if changes.count == 0 => return Ok(Vec::new()),
        Some(changes) => changes.to_string(),
        None => format!("changes since {snapshot}"),
    };
    Ok(vec![
        format!("{} of {} has {changes}.", site.dir(), site.fs),
        "This UNDOES them. A snapshot keeps them until you delete it.".into(),
    ])
}

/// Counts the files that this user can see. Like a receiver, it enters no link and no mount.
pub(super) fn contents(top: &Path) -> Contents {
    let device = top.metadata().map(|about| about.dev()).ok();
    let mut contents = Contents::default();
    let mut open = Vec::from_iter(top.read_dir());
    while let Some(dir) = open.last_mut() {
        let Some(Ok(entry)) = dir.next() else {
            open.pop();
            continue;
        };
        let Ok(about) = entry.metadata() else {
            continue;
        };

        if !about.is_dir() {
            contents.files += 1;
            contents.newest = contents.newest.max(about.mtime().try_into().unwrap_or(0));
        } else if Some(about.dev()) == device && entry.file_name() != OWN_DIRECTORY {
            open.extend(entry.path().read_dir());
        }
    }
    contents
}

/// `pulsar receive --preview`.
pub(super) fn of_target(
    place: &DaemonChoice,
    dir: &Path,
    common_uuid: Option<&str>,
) -> Outcome<TargetPreview> {
    let mut preview = TargetPreview::default();
    if common_uuid.is_none() {
        preview.contents = Some(contents(dir));
    }
    let Some(site) = Site::of(place, dir)? else {
        return Ok(preview);
    };

    let bases = site.bases()?;
    if let Some(base) = bases.iter().find(|base| Some(&*base.uuid) == common_uuid) {
        preview.changes = Some(site.changes_since(&base.name)?);
    }
    let Services { within, around } = services(&site.client, &site.fs, Path::new(&site.dir()))?;
    preview.services = [within, around].concat();
    Ok(preview)
}
