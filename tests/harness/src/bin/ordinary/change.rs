//! The changes that a writer makes, and the process that makes them. Each ends with its `fsync`.

use harness::sys::{self, LockKind, LockMode};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// The version of a file that does not exist.
pub(crate) const ABSENT: u64 = 0;
/// The answer to a change that is durable.
pub(crate) const DONE: &str = "done";

/// The bytes of a version. A file that is overwritten in place has one block, so no crash tears it.
pub(crate) fn contents(name: &str, version: u64) -> Vec<u8> {
    let size = if name.contains("page") {
        4096
    } else {
        [300, 9000, 70_000][version as usize % 3]
    };
    let line = format!("{name} {version}\n");
    line.bytes().cycle().take(size).collect()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn write_synced(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    file.sync_all()
}

/// Makes the change of a line `VERB NAME VERSION`.
fn apply(mount: &Path, line: &str, log: &mut Option<File>) -> io::Result<()> {
    let [verb, name, version] = Vec::from_iter(line.split(' '))[..] else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let version: u64 = version.parse().map_err(io::Error::other)?;
    let path = mount.join(name);

    match verb {
        "lock" => {
            let file = File::options().read(true).append(true).open(path)?;
            sys::lock(&file, LockKind::OpenFile, LockMode::Write, 0, 0, true)?;
            *log = Some(file);
            Ok(())
        }
        "append" => {
            let log = log.as_ref().ok_or(io::ErrorKind::InvalidInput)?;
            write_synced(log, format!("{version}\n").as_bytes())
        }
        "overwrite" if path.try_exists()? => {
            let file = File::options().write(true).open(path)?;
            write_synced(&file, &contents(name, version))
        }
        "save" | "overwrite" => {
            let draft = path.with_extension("new");
            write_synced(&File::create(&draft)?, &contents(name, version))?;
            fs::rename(draft, &path)?;
            sync_parent(&path)
        }
        "remove" => {
            if path.try_exists()? {
                fs::remove_file(&path)?;
            }
            sync_parent(&path)
        }
        // The version is the number of the directory that gets the tree.
        "move" => {
            let from = path.join(format!("{}/tree", version ^ 1));
            let to = path.join(format!("{version}/tree"));
            if from.try_exists()? {
                fs::rename(&from, &to)?;
            }
            sync_parent(&to)?;
            sync_parent(&from)
        }
        _ => Err(io::ErrorKind::InvalidInput.into()),
    }
}

/// Makes the changes of the standard input, and answers each with a line.
pub(crate) fn serve(mount: &Path) -> io::Result<()> {
    // A loss blocks a whole session.
    nix::unistd::setsid()?;
    let mut log = None;
    for line in io::stdin().lines() {
        let line = line?;
        match apply(mount, &line, &mut log) {
            Ok(()) => println!("{DONE}"),
            Err(error) => println!("{line}: {error}"),
        }
    }
    Ok(())
}
