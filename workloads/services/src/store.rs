//! Keeps the state of this layer in file systems of its own. The collector, the checks and
//! `salvage` see ordinary files there.
//!
//! Each value alternates between the files `KEY.a` and `KEY.b`. A rename cannot replace a value,
//! because a node repeats it after a cut-off, when another node may own the value. A write asks its
//! owner again before each commit.
//!
//! Invariants:
//! - A value has one writer at a time.
//! - A write never touches the file with the newest durable value.

use crate::catalog::Service;
use cluster::FsId;
use cluster::config::Config;
use failure::{Context, Failure, Outcome};
use fs::ops::data::{Allowed, At, Payload, Terms};
use fs::{AccessPolicy, AccessTimes, Caller, FileSystem, FsError, Ino, NewNode};
use node::Node;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

/// The name of the file system with the catalog, the offers and the records.
pub const FS_NAME: &str = "pulsar.services";
/// The name of the one with the journals. It spreads over all disks, so it survives fewer losses.
pub(crate) const JOURNALS_NAME: &str = "pulsar.journals";
/// The name of the one in which the NFS servers record their clients.
pub(crate) const SHARES_NAME: &str = "pulsar.shares";
/// The pause between two looks at a file system that is out of reach.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// No value comes near this size.
const BYTES_MAX: u32 = 16 << 20;

/// The result of reading one file.
#[derive(Debug, PartialEq, Eq)]
enum FileContents {
    Empty,
    /// A write has not finished, or the file is damaged.
    Torn,
    /// A sequence number, and JSON.
    Whole(u64, Vec<u8>),
}

fn heading(sequence: u64, json: &[u8]) -> String {
    format!(
        "{sequence} {} {:.32}\n",
        json.len(),
        blake3::Hasher::new()
            .update(&sequence.to_le_bytes())
            .update(json)
            .finalize()
            .to_hex()
    )
}

impl FileContents {
    fn of(bytes: &[u8]) -> FileContents {
        let whole = || {
            let (first, rest) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
            let mut numbers = std::str::from_utf8(first).ok()?.split(' ');
            let sequence = numbers.next()?.parse().ok()?;
            let json = rest.get(..numbers.next()?.parse().ok()?)?;
            (heading(sequence, json).as_bytes() == first)
                .then(|| FileContents::Whole(sequence, json.to_vec()))
        };
        whole().unwrap_or(if bytes.is_empty() {
            FileContents::Empty
        } else {
            FileContents::Torn
        })
    }

    fn sequence(&self) -> u64 {
        if let FileContents::Whole(sequence, _) = self {
            *sequence
        } else {
            0
        }
    }
}

/// Whether a file system belongs to this layer.
pub fn is_internal(name: &str) -> bool {
    is_reserved(name) || name == SHARES_NAME
}

/// Whether only the daemons may write to a file system.
pub fn is_reserved(name: &str) -> bool {
    [FS_NAME, JOURNALS_NAME].contains(&name)
}

pub(crate) fn exists(config: &Config) -> bool {
    config.fs_named(FS_NAME).is_some_and(|(_, fs)| fs.formatted)
}

/// Whether each part of the catalog's file system has a current copy within reach. Otherwise its
/// calls wait.
pub(crate) fn is_within_reach(config: &Config) -> bool {
    require_within_reach(config).is_ok()
}

pub(crate) fn require_within_reach(config: &Config) -> Outcome<()> {
    config
        .fs_named(FS_NAME)
        .map_or(Ok(()), |(fs, _)| require_copies(config, fs))
}

/// Fails while a file system is out of reach. A write would stay in the cache, and count as lost if
/// the daemon stopped.
pub(crate) fn require_copies(config: &Config, fs: FsId) -> Outcome<()> {
    let mut mirrors = config.mirrors.values().filter(|mirror| mirror.fs == fs);
    match config.filesystems.get(&fs) {
        Some(fs)
            if !mirrors.all(|mirror| mirror.members.iter().any(|copy| config.is_current(copy))) =>
        {
            Err(Failure::new(format!(
                "the nodes that have file system {} are down; see 'pulsar status'",
                fs.name
            )))
        }
        _ => Ok(()),
    }
}

/// An open file system, with its name. Its calls fail after the next revert.
pub(crate) struct Store(Arc<FileSystem>, pub &'static str);

impl Store {
    /// Opens the file system of the catalog.
    pub(crate) async fn open(node: &Node) -> Outcome<Store> {
        Store::named(node, FS_NAME).await
    }

    /// Opens the file system that has a service's journal.
    pub(crate) async fn of(node: &Node, service: &Service) -> Outcome<Store> {
        match service.journals {
            None => Store::open(node).await,
            Some(fs)
                if node
                    .config()
                    .fs_named(JOURNALS_NAME)
                    .is_some_and(|(id, _)| id == fs) =>
            {
                Store::named(node, JOURNALS_NAME).await
            }
            Some(_) => Err(Failure::new(format!(
                "its data was deleted with file system {JOURNALS_NAME}; remove it, and add it again"
            ))),
        }
    }

    /// Like `of`, but waits for absent disks. Each failure would make the resource group's next
    /// owner wait longer.
    pub(crate) async fn wait_for(node: &Node, service: &Service) -> Outcome<Store> {
        while service
            .journals
            .is_some_and(|fs| require_copies(&node.config(), fs).is_err())
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Store::of(node, service).await
    }

    pub(crate) async fn named(node: &Node, name: &'static str) -> Outcome<Store> {
        let config = node.config();
        if let Some((fs, _)) = config.fs_named(name) {
            require_copies(&config, fs)?;
        }

        let (_, fs) = Box::pin(node.mounts.filesystem_until_revert(name)).await?;
        // Readers would otherwise take the tokens from each other.
        fs.keep_access_times(AccessTimes {
            policy: AccessPolicy::Never,
            not_directories: true,
        });

        // Nothing of an old owner may reach a file after this node's absence.
        let fs = fs.for_call(None);
        if let Some(call) = fs.call() {
            call.set_of_service();
        }
        Ok(Store(Arc::new(fs), name))
    }

    /// Reads a value. `None` if no write of it has ever finished.
    pub(crate) async fn get<T: DeserializeOwned>(&self, key: &str) -> Outcome<Option<T>> {
        let what = || format!("cannot read {key} in file system {FS_NAME}");
        match Box::pin(self.read_both(key)).await.context(what)? {
            [FileContents::Torn, FileContents::Torn] => {
                Err(Failure::new(format!("{}: it is damaged", what())))
            }
            both => match both.into_iter().max_by_key(FileContents::sequence) {
                Some(FileContents::Whole(_, json)) => serde_json::from_slice(&json).context(what),
                _ => Ok(None),
            },
        }
    }

    /// Makes a value durable, as long as `allowed` holds.
    pub(crate) async fn put(
        &self,
        key: &str,
        value: &impl Serialize,
        allowed: Allowed<'_>,
    ) -> Outcome<()> {
        let what = || format!("cannot write {key} in file system {FS_NAME}");
        Box::pin(self.write(key, serde_json::to_vec(value).context(what)?, allowed))
            .await
            .context(what)
    }

    async fn write(&self, key: &str, json: Vec<u8>, allowed: Allowed<'_>) -> fs::Result<()> {
        let files = self.pair(key).await?;
        for file in files {
            // An earlier write may have been given up before its flush. Its loss concerns nobody.
            let _ = self.0.fsync(file, false).await;
        }

        let [a, b] = self
            .read_both(key)
            .await?
            .map(|contents| contents.sequence());

        // The write may tear, so it goes to the file with the older value.
        let file = files[usize::from(a > b)];
        let bytes = [heading(a.max(b) + 1, &json).as_bytes(), &json, b"\n"].concat();
        let payload = Payload::new(0, &bytes);
        let terms = Terms {
            allowed,
            ..Terms::NONE
        };
        let (_, written) = self
            .0
            .write_with(file, At::Offset(0), &payload, terms)
            .await?;
        if written < bytes.len() as u64 {
            return Err(FsError::NoSpace);
        }

        self.0.fsync(file, false).await
    }

    pub(crate) fn fs(&self) -> &FileSystem {
        &self.0
    }

    /// Finds or creates the two files of a key.
    pub(crate) async fn pair(&self, key: &str) -> fs::Result<[Ino; 2]> {
        Ok([
            self.make(&format!("{key}.a")).await?,
            self.make(&format!("{key}.b")).await?,
        ])
    }

    /// Deletes the files of some keys. No later value may have one of these keys.
    pub(crate) async fn remove(&self, is_meant: impl Fn(&str) -> bool) -> fs::Result<()> {
        let fs = &self.0;
        let mut names = Vec::new();
        let mut note = |entry: fs::DirEntry| {
            names.push(entry.name);
            true
        };
        fs.read_directory(fs.root(), 0, &mut note, fs::ops::Detail::Names)
            .await?;

        let has_meant_key = |name: &[u8]| {
            str::from_utf8(name)
                .ok()
                .and_then(|name| name.rsplit_once('.'))
                .is_some_and(|(key, _)| is_meant(key))
        };
        for name in names.iter().filter(|name| has_meant_key(name)) {
            match fs.unlink(&Caller::default(), fs.root(), name).await {
                Err(FsError::NotFound) => {}
                removed => removed?,
            }
        }

        fs.fsync_directory(fs.root()).await
    }

    async fn make(&self, name: &str) -> fs::Result<Ino> {
        let fs = &self.0;
        let name = name.as_bytes();
        match fs.lookup(fs.root(), name).await {
            // Descriptions may hold passwords.
            Err(FsError::NotFound) => {
                fs.make(&Caller::default(), fs.root(), name, NewNode::File, 0o600)
                    .await
            }
            found => found,
        }
        .map(|file| file.ino)
    }

    async fn read_both(&self, key: &str) -> fs::Result<[FileContents; 2]> {
        let first = format!("{key}.a");
        let second = format!("{key}.b");
        let mut a = self.read_one(&first).await?;
        loop {
            let b = self.read_one(&second).await?;
            if b != FileContents::Torn {
                return Ok([a, b]);
            }
            // The writer may have finished the first file meanwhile.
            let before = std::mem::replace(&mut a, self.read_one(&first).await?);
            if a == before {
                return Ok([a, b]);
            }
        }
    }

    async fn read_one(&self, name: &str) -> fs::Result<FileContents> {
        let fs = &self.0;
        let read = async {
            let file = fs.lookup(fs.root(), name.as_bytes()).await?;
            fs.read(file.ino, 0, BYTES_MAX).await
        };
        match read.await {
            Ok(data) => Ok(FileContents::of(&data.contiguous())),
            Err(FsError::NotFound) => Ok(FileContents::Empty),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_writes_count() {
        let [old, new] = [(1, &b"[1,2,3,4]"[..]), (3, b"[5]")]
            .map(|(number, json)| [heading(number, json).as_bytes(), json].concat());
        for split in 0..=new.len() {
            let contents = FileContents::of(&[&new[..split], &old[split..]].concat());
            let expected = [
                (0, FileContents::of(&old)),
                (new.len(), FileContents::Whole(3, b"[5]".into())),
            ];
            assert_eq!(
                contents,
                expected
                    .into_iter()
                    .find(|(at, _)| *at == split)
                    .map_or(FileContents::Torn, |(_, contents)| contents),
                "{split}"
            );
        }
    }
}
