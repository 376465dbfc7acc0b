//! Lets a further mount of a file system share the kernel's cache with the node's earlier one.
//!
//! Invariant: a writable mount that cannot share is refused, unless it has `nosharecache`. Through
//! two caches, `mv` takes one file for two, and deletes it.
//!
//! Excludes: the record of such mounts (the daemon).

use super::{DaemonChoice, MountArgs, SERVED, mount_point, tell_once};
use daemon::control::Request;
use daemon::control::client::Client;
use daemon::mounts::Source;
use daemon::mounts::serve::further;
use daemon::mounts::table::{MountOptions, in_namespace, mounted_at};
use daemon::settings::Settings;
use failure::{Context, Outcome, bail};
use fuse::{SharedMount, Unmount};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use reports::answer::Answer;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Keeps other commands from mounting this file system until the result is dropped. At a boot,
/// systemd mounts all lines of fstab at once, and each would find no earlier mount.
pub(super) fn take_turn(place: &DaemonChoice, name: &str) -> Option<File> {
    let settings = Settings::load(&place.config_file()).ok()?;
    let file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(settings.control.with_extension("mounting"))
        .ok()?;

    // Each name has its own byte, so a file system that is out of reach delays no other.
    let mut hash = DefaultHasher::new();
    hash.write(name.as_bytes());
    let byte = libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: 0,
        l_start: (hash.finish() as u32).into(),
        l_len: 1,
        l_pid: 0,
    };
    if fcntl(&file, FcntlArg::F_OFD_SETLK(&byte)).is_err() {
        say!("mount.pulsarfs: waiting for another mount of {name} (see 'pulsar status')");
        fcntl(&file, FcntlArg::F_OFD_SETLKW(&byte)).ok()?;
    }
    Some(file)
}

/// Mounts the connection of an earlier mount. Returns false if the mount needs one of its own.
pub(super) fn mount(
    client: &Client,
    args: &MountArgs,
    source: &str,
    dir: &Path,
    options: &MountOptions,
) -> Outcome<bool> {
    let name = &args.name;
    // No program writes to these, and a snapshot's name can pass to another snapshot.
    if Source::of(name).snapshot.is_some() || services::is_reserved(name) {
        return Ok(false);
    }
    if options.parsed.is_separate {
        return Ok(false);
    }

    let what = || format!("cannot mount {name} on {}", dir.display());
    let fuse = fuse::open_fuse().context(what)?;
    let request = Request::ShareMount { fs: name.clone() };
    let for_daemon = fuse.try_clone().context(what)?;
    let (connection, child) = match client.call_with(request, Some(for_daemon), SERVED, tell_once())
    {
        Ok(Answer::Connection { id, child }) => (id, child),
        Err(failure) => return Err(failure),
        Ok(_) => return Ok(false),
    };

    let shared = match prepare(fuse, source, options) {
        Ok(Some(shared)) => shared,
        Ok(None) => return Ok(false),
        Err(why) => return refuse_writable(name, options, &why.message).map(|()| false),
    };

    let namespace = args.namespace.as_deref();
    let request = Request::FurtherMount {
        connection,
        dir: dir.into(),
        options: options.kept.clone(),
        device: shared.device().context(what)?.to_string(),
    };
    let attached = in_namespace(namespace, || {
        if mounted_at(dir)?.is_some_and(|there| there.name() == name) {
            bail!("{}: another command has mounted it meanwhile", what());
        }
        Ok(shared.attach(dir, child))
    })?;
    if attached
        .as_ref()
        .is_err_and(|e| e.raw_os_error() == Some(libc::EPERM))
    {
        refuse_writable(name, options, "this process lacks CAP_DAC_READ_SEARCH")?;
        return Ok(false);
    }
    attached.context(what)?;

    if let Err(failure) = client.call(request, SERVED) {
        // A forced unmount would abort the earlier mount too.
        let undo = || fuse::unmount(dir, Unmount::Lazy).context(what);
        let _ = in_namespace(namespace, undo);
        return Err(failure);
    }
    Ok(true)
}

fn refuse_writable(name: &str, options: &MountOptions, why: &str) -> Outcome<()> {
    if options.parsed.is_read_only() {
        return Ok(());
    }
    bail!(
        "this mount cannot share the cache of this node's earlier mount of {name} ({why}), and \
         'mv' from one to the other could delete a file. Use 'mount --bind' or the option ro. If \
         each file is used through only one of the two, add the option nosharecache"
    );
}

/// Makes the mount, unless the connection has ended. A failure says why it cannot share.
fn prepare(fuse: OwnedFd, source: &str, options: &MountOptions) -> Outcome<Option<SharedMount>> {
    let what = || "the kernel refuses".into();
    let Some(shared) = SharedMount::create(fuse, source, &options.parsed).context(what)? else {
        return Ok(None);
    };

    if !options.parsed.is_read_only() && shared.is_read_only() {
        if let Some(bind) = further::unprotected(shared.device().context(what)?)? {
            bail!("{:?} would become writable", bind.dir);
        }
        shared.allow_writes().context(what)?;
    }
    Ok(Some(shared))
}

/// Makes one of several mounts read-only, or returns false. A plain remount would change all.
pub(super) fn remount_read_only(
    place: &DaemonChoice,
    dir: &Path,
    options: &MountOptions,
    namespace: Option<&Path>,
) -> Outcome<bool> {
    if !options.parsed.is_read_only() {
        return Ok(false);
    }
    let Ok(settings) = Settings::load(&place.config_file()) else {
        return Ok(false);
    };
    let Ok(Some(mount)) = in_namespace(namespace, || mounted_at(&mount_point(dir)?)) else {
        return Ok(false);
    };
    if !mount.is_read_only_alone() && !further::is_one_of_several(&settings.state_dir, &mount) {
        return Ok(false);
    }

    let what = || format!("cannot remount {}", dir.display());
    in_namespace(namespace, || {
        fuse::remount_alone(dir, &options.parsed).context(what)
    })?;
    // The kernel flushes only when a superblock becomes read-only.
    crate::cli::umount::flush(&Client::of(&settings));
    Ok(true)
}
