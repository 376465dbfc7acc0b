//! A node's state directory: its identity, its store, and the lock that keeps a second daemon out.
//!
//! - `identity`: the node's identity, with its keys; mode 0600; written once.
//! - `raft.redb`: the replicated configuration, and the promises that the node has made as a voter.
//! - `raft.redb.old`: the previous store, after it was found to be outdated.
//! - `raft.redb.damaged`: the previous store, after it failed its check.
//! - `raft.redb.rejoin`: the id of the store that `pulsar recover --rejoin` has last begun.
//! - `state.lock`: locked while a daemon uses the directory.
//!
//! `identity` holds the magic `PLSRNODE`, the version (u16 little-endian), blake3 of the rest (32
//! bytes), and the rest in `postcard`, followed by the members at that time. It is written last. A
//! directory without it was not completed, and can be used again.

mod legacy;

use super::identity::{Contact, Identity, IdentityError, JoinToken, NodeKey, random};
use super::integrity;
use super::redb_store::RedbStore;
use crate::counts::RunNote;
use crate::raft::bootstrap;
use crate::raft::lost::OnDisks;
use crate::raft::refound::{newest, others_vote};
use crate::store::{Batch, Store, StoreError};
use cluster::config::{Applied, Command, Config, Level};
use cluster::ids::{Incarnation, NodeId};
use cluster::member_list::{MemberList, PeerAddr};
use cluster::{Timing, VecMap};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{DirBuilder, File, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAGIC: &[u8; 8] = b"PLSRNODE";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 8 + 2 + 32;
/// The largest `identity` file that is read.
const IDENTITY_BYTES_MAX: u64 = 1 << 20;
/// The name under which a damaged store stays in the state directory.
pub const DAMAGED_STORE: &str = "raft.redb.damaged";
const REJOIN_NOTE: &str = "raft.redb.rejoin";
/// How long a join token is valid by default.
pub const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Why a state directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// The operating system reported an error.
    #[error("{path}: {source}")]
    Io {
        /// The path that caused the error.
        path: PathBuf,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The directory holds a node already.
    #[error(
        "{0} already holds the state of a node; to make a new node here, stop its daemon and \
         remove that directory"
    )]
    Occupied(PathBuf),
    /// The directory holds no node.
    #[error("{0} holds no node; make one with 'pulsar init' (first node) or 'pulsar join'")]
    Empty(PathBuf),
    /// The store is gone, and no other node has its contents.
    #[error(
        "raft.redb, which held the cluster's configuration, is missing from {0} or was damaged, \
         and no other node has a copy: restore that file from a backup, or run 'pulsar recover', \
         which takes the copy from this node's disks"
    )]
    Forgotten(PathBuf),
    /// The store is older than the disks, and no other node could correct it.
    #[error(
        "raft.redb in {0} is older than this node's disks, so a start would lose data: put the \
         newest one back, or run 'pulsar recover', which takes the configuration from the disks"
    )]
    Outdated(PathBuf),
    /// The store is gone, and this node knows no other one that could let it back in.
    #[error(
        "raft.redb is missing from {0} or was damaged, and this node knows no other member; move \
         {0} and the settings away, and join again with the node's disks"
    )]
    Alone(PathBuf),
    /// Another daemon uses the directory.
    #[error("another daemon uses {0}; stop it first")]
    InUse(PathBuf),
    /// The file is not the identity of a node.
    #[error("{0} is not the identity of a Pulsar node")]
    Foreign(PathBuf),
    /// The file has an unsupported version.
    #[error(
        "{path} has version {found}, but this program supports only version {VERSION}; use the \
         program that wrote it"
    )]
    Version {
        /// The path of the identity file.
        path: PathBuf,
        /// The version found in the file.
        found: u16,
    },
    /// The file does not match its checksum.
    #[error(
        "{0} is damaged; restore it from a backup, or move its directory and the settings away, \
         and join again with the node's disks"
    )]
    Damaged(PathBuf),
    /// The request was refused, for the reason given.
    #[error("{0}")]
    Refused(String),
    /// A key or a random number could not be generated.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(super) fn io(path: &Path) -> impl FnOnce(std::io::Error) -> StateError + '_ {
    move |source| StateError::Io {
        path: path.to_owned(),
        source,
    }
}

/// An open state directory. The lock is held until it is dropped.
pub struct StateDir {
    /// The node's identity.
    pub identity: Identity,
    /// The node's saved Raft state.
    pub store: RedbStore,
    /// The members, for use while the store has no configuration.
    pub peers: VecMap<NodeId, PeerAddr>,
    /// The configuration on the disks, after [`StateDir::check_memory`].
    pub disks: OnDisks,
    /// The note of the previous daemon, which lies outside this directory.
    pub run_note: Option<RunNote>,
    /// Keeps other daemons out.
    pub lock: StateLock,
}

/// Keeps other daemons out of a state directory while it lives.
pub struct StateLock(#[allow(dead_code)] Flock<File>);

/// A new directory that is being filled.
pub(super) struct NewState {
    dir: PathBuf,
    _lock: StateLock,
}

impl NewState {
    /// Creates the directory, and checks that no node is in it.
    pub(super) fn prepare(dir: &Path) -> Result<Self, StateError> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir)
            .map_err(io(dir))?;

        let lock = lock(dir)?;
        if dir.join("identity").try_exists().map_err(io(dir))? {
            return Err(StateError::Occupied(dir.to_owned()));
        }

        let store = dir.join("raft.redb");
        if store.exists() {
            // An earlier attempt failed before it wrote the identity.
            std::fs::remove_file(&store).map_err(io(&store))?;
        }

        Ok(NewState {
            dir: dir.to_owned(),
            _lock: lock,
        })
    }

    /// Creates the empty store.
    pub(super) fn store(&self) -> Result<RedbStore, StateError> {
        Ok(RedbStore::open(&self.dir.join("raft.redb"))?)
    }

    /// Writes the identity. From now on the directory holds a node.
    pub(super) fn finish(self, identity: &Identity) -> Result<(), StateError> {
        let path = self.dir.join("identity");
        let body = postcard::to_vec(&(identity, &identity.members))
            .map_err(|e| io(&path)(std::io::Error::other(e)))?;
        let bytes = seal(&body);
        linux::files::replace(&path, &bytes, 0o600).map_err(io(&path))
    }
}

fn lock(dir: &Path) -> Result<StateLock, StateError> {
    let path = dir.join("state.lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(io(&path))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map(StateLock)
        .map_err(|_| StateError::InUse(dir.to_owned()))
}

/// Opens a node's state directory. An empty store replaces a lost or damaged one.
///
/// # Errors
/// If there is none, it is in use, or it has another version.
pub fn open(dir: &Path) -> Result<StateDir, StateError> {
    let path = dir.join("identity");
    if !path.exists() {
        return Err(StateError::Empty(dir.to_owned()));
    }

    let lock = lock(dir)?;
    let identity = read_identity(&path)?;
    let file = dir.join("raft.redb");
    if file.try_exists().map_err(io(&file))?
        && let Some(why) = integrity::damage(&file).map_err(io(&file))?
    {
        tracing::error!(
            "{} is damaged ({why}): this node keeps it as {DAMAGED_STORE}, and continues without \
             it",
            file.display()
        );
        std::fs::rename(&file, dir.join(DAMAGED_STORE)).map_err(io(&file))?;
    }

    let store = if file.try_exists().map_err(io(&file))? {
        RedbStore::open(&file)?
    } else {
        begin_memory(dir)?
    };
    let peers = identity.members.clone();
    Ok(StateDir {
        identity,
        store,
        peers,
        disks: OnDisks::default(),
        run_note: None,
        lock,
    })
}

/// Creates an empty store, with which the node becomes a new voter. Keeps an existing store beside
/// it, as `raft.redb.old`.
fn begin_memory(dir: &Path) -> Result<RedbStore, StateError> {
    replace_store(dir, new_memory()?)
}

fn new_memory() -> Result<u32, StateError> {
    Ok(u32::from_le_bytes(random()?).max(1))
}

/// Begins an empty store, with which the node asks to rejoin without its copies.
pub(super) fn give_up_lineage(dir: &Path) -> Result<(), StateError> {
    // The note comes first, and counts only for the store that it names.
    let memory = new_memory()?;
    let note = dir.join(REJOIN_NOTE);
    linux::files::replace(&note, &memory.to_le_bytes(), 0o600).map_err(io(&note))?;
    replace_store(dir, memory)?;
    Ok(())
}

fn has_given_up_lineage(dir: &Path, memory: u32) -> Result<bool, StateError> {
    let note = dir.join(REJOIN_NOTE);
    match std::fs::read(&note) {
        Ok(bytes) => Ok(bytes == memory.to_le_bytes()),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(io(&note)(e)),
    }
}

fn replace_store(dir: &Path, memory: u32) -> Result<RedbStore, StateError> {
    let file = dir.join("raft.redb");
    let new = dir.join("raft.redb.new");
    let old = dir.join("raft.redb.old");
    let missing = |e: &std::io::Error| e.kind() == std::io::ErrorKind::NotFound;
    std::fs::remove_file(&new).or_else(|e| {
        if missing(&e) {
            Ok(())
        } else {
            Err(io(&new)(e))
        }
    })?;

    let store = RedbStore::open(&new)?;

    // The other nodes know earlier incarnations of this node. The seconds since 1970 are greater
    // than most of these, and a peer names any greater one.
    let incarnation = Incarnation(cluster::shell::clock::unix_seconds());
    store.save_blocking(Batch {
        memory: Some(memory),
        incarnation: Some(incarnation),
        ..Batch::default()
    })?;
    std::fs::rename(&file, &old).or_else(|e| {
        if missing(&e) {
            Ok(())
        } else {
            Err(io(&file)(e))
        }
    })?;
    std::fs::rename(&new, &file).map_err(io(&new))?;
    File::open(dir)
        .and_then(|d| d.sync_all())
        .map_err(io(dir))?;
    Ok(store)
}

impl StateDir {
    /// Checks whether the store is the newest one that this node had. A voter with an old store
    /// would break promises that the store does not record. So the node begins with an empty store,
    /// as a new voter.
    ///
    /// # Errors
    /// If no other node could let this one back in, or the store cannot be read or made.
    pub fn check_memory(mut self, dir: &Path, disks: OnDisks) -> Result<StateDir, StateError> {
        self.disks = disks;
        let saved = self.store.load()?;
        let rejoins = saved.snapshot.index == 0 && has_given_up_lineage(dir, saved.memory)?;
        if rejoins {
            self.disks.give_up();
        }

        let kept = self.disks.config.as_ref();
        let me = self.identity.node;
        let known = newest(&saved).ok();
        if let Some(config) = &known {
            let later = kept.filter(|kept| kept.rank() > config.rank());
            if later.is_some_and(|later| !others_vote(later, me) && !others_vote(config, me)) {
                return Err(StateError::Outdated(dir.to_owned()));
            }
            if !self.disks.outdate(&saved, config, me) {
                return Ok(self);
            }

            tracing::warn!(
                "{} holds an old state, of epoch {}; this node's disks know a later one",
                dir.display(),
                config.epoch
            );
            self.store = begin_memory(dir)?;
        } else if saved.memory == 0 {
            // The node has just joined.
            return Ok(self);
        } else if !rejoins && kept.is_some_and(|config| !others_vote(config, me)) {
            return Err(StateError::Forgotten(dir.to_owned()));
        }

        tracing::warn!(
            "this node has lost its copy of the cluster's state: it asks the other nodes to admit \
             it as a new voter"
        );

        let mut member_list = MemberList::default();
        for config in known.as_ref().into_iter().chain(kept) {
            member_list.learn(&MemberList::from(config));
        }
        if member_list.next > 0 {
            self.peers = member_list.nodes;
        } else if self.peers.is_empty() {
            return Err(StateError::Alone(dir.to_owned()));
        }
        Ok(self)
    }
}

/// Moves the state of a node that has left its cluster aside, so that this machine can become a
/// node again. Returns its new path.
pub fn put_aside(dir: &Path) -> Result<PathBuf, StateError> {
    let aside = dir.join("removed");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&aside)
        .map_err(io(&aside))?;

    // The identity goes first, because without it the directory holds no node.
    for name in ["identity", "raft.redb", "disks.json", "mounts.json"] {
        match std::fs::rename(dir.join(name), aside.join(name)) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(io(&dir.join(name))(e));
            }
            _ => {}
        }
    }

    File::open(dir)
        .and_then(|d| d.sync_all())
        .map_err(io(dir))?;
    Ok(aside)
}

/// Reads the identity in a state directory, without locking the directory.
///
/// # Errors
/// If there is none, or it has another version.
pub fn identity(dir: &Path) -> Result<Identity, StateError> {
    let path = dir.join("identity");
    if !path.exists() {
        return Err(StateError::Empty(dir.to_owned()));
    }
    read_identity(&path)
}

fn read_identity(path: &Path) -> Result<Identity, StateError> {
    let length = std::fs::metadata(path).map_err(io(path))?.len();
    if length > IDENTITY_BYTES_MAX {
        return Err(StateError::Foreign(path.to_owned()));
    }
    decode_identity(&std::fs::read(path).map_err(io(path))?, path)
}

/// Puts the header before an encoded identity.
pub(crate) fn seal(body: &[u8]) -> Vec<u8> {
    [
        &MAGIC[..],
        &VERSION.to_le_bytes(),
        blake3::hash(body).as_bytes(),
        body,
    ]
    .concat()
}

pub(crate) fn decode_identity(bytes: &[u8], path: &Path) -> Result<Identity, StateError> {
    let Some((header, body)) = bytes
        .split_at_checked(HEADER_BYTES)
        .filter(|(header, _)| header.starts_with(MAGIC))
    else {
        return Err(StateError::Foreign(path.to_owned()));
    };

    let (version, check) = header[MAGIC.len()..].split_at(2);
    let found = u16::from_le_bytes([version[0], version[1]]);
    if found != VERSION {
        return Err(StateError::Version {
            path: path.to_owned(),
            found,
        });
    }

    if blake3::hash(body).as_bytes() != check {
        return Err(StateError::Damaged(path.to_owned()));
    }

    let damaged = |_| StateError::Damaged(path.to_owned());
    let (mut identity, members) = postcard::take_from_bytes::<Identity>(body).map_err(damaged)?;
    identity.members = if members.is_empty() {
        legacy::members_of(&identity)
    } else {
        postcard::from_bytes(members).map_err(damaged)?
    };
    Ok(identity)
}

/// Creates a cluster with this machine as its first node: its keys, the first configuration, and a
/// join token that is valid for [`TOKEN_LIFETIME`]. `addr` is the `host:port` at which other nodes
/// reach this one. The timing applies to the whole cluster; joining nodes get it
/// from the cluster. This call blocks.
///
/// # Errors
/// If the directory holds a node already or cannot be written, or a name is not valid.
pub fn init(
    dir: &Path,
    name: &str,
    addr: &str,
    cluster_name: &str,
    timing: Timing,
) -> Result<JoinToken, StateError> {
    timing.check().map_err(StateError::Refused)?;
    let cluster: [u8; 16] = random()?;
    let key = NodeKey::create()?;
    let mut config = Config::default();
    let me = NodeId(1);
    let token = JoinToken::create(cluster, vec![Contact::new(me, addr, &key.hash())])?;
    let expires_unix = cluster::shell::clock::unix_seconds() + TOKEN_LIFETIME.as_secs();
    let commands = [
        Command::Init {
            cluster,
            name: cluster_name.to_owned(),
        },
        Command::NodeJoin {
            name: name.to_owned(),
            addr: addr.to_owned(),
        },
        Command::NodeKey {
            node: me,
            key: key.hash(),
        },
        Command::SetVoter {
            node: me,
            voter: true,
        },
        Command::TokenAdd {
            hash: token.hash()?,
            expires_unix,
        },
    ];

    for command in &commands {
        if let Applied::Refused(why) = config.apply(command) {
            return Err(StateError::Refused(why));
        }
    }

    config.raise_to(Level::OWN);

    let new = NewState::prepare(dir)?;
    new.store()?.save_blocking(bootstrap(config, me))?;
    new.finish(&Identity {
        cluster,
        cluster_name: cluster_name.to_owned(),
        node: me,
        name: name.to_owned(),
        addr: addr.to_owned(),
        timing,
        peers: Vec::new(),
        authority: Vec::new(),
        authority_key: Vec::new(),
        certificate: key.certify(me, &cluster)?.to_vec(),
        key: key.private(),
        members: VecMap::new(),
    })?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Hard, Saved};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_state_directory_has_one_user() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("state");
        assert!(matches!(open(&dir), Err(StateError::Empty(_))));
        let token = init(&dir, "n1", "127.0.0.1:7440", "test", Timing::default()).unwrap();
        assert!(matches!(
            init(&dir, "n1", "127.0.0.1:7440", "test", Timing::default()),
            Err(StateError::Occupied(_))
        ));

        let state = open(&dir).unwrap();
        assert!(matches!(open(&dir), Err(StateError::InUse(_))));
        assert_eq!(
            (state.identity.node, state.identity.cluster),
            (NodeId(1), token.cluster)
        );
        assert_eq!(state.store.load().unwrap().snapshot.index, 1);
        assert_eq!(
            std::fs::metadata(dir.join("identity"))
                .unwrap()
                .permissions()
                .mode()
                & 0o777,
            0o600
        );
        drop(state);
        assert!(open(&dir).is_ok());
    }

    /// Makes a store whose last commit holds a vote. Returns its contents, and its file after a
    /// crash and after a clean stop.
    fn store_with_a_vote(dir: &Path) -> (Saved, [Vec<u8>; 2]) {
        init(dir, "n1", "127.0.0.1:7440", "archive", Timing::default()).unwrap();
        let state = open(dir).unwrap();
        state
            .store
            .save_blocking(Batch {
                hard: Some(Hard {
                    term: 0x55,
                    vote: 0x66,
                    commit: 1,
                }),
                ..Batch::default()
            })
            .unwrap();

        let saved = state.store.load().unwrap();
        let crashed = std::fs::read(dir.join("raft.redb")).unwrap();
        drop(state);
        (
            saved,
            [crashed, std::fs::read(dir.join("raft.redb")).unwrap()],
        )
    }

    fn carrying(config: &Config) -> OnDisks {
        let mut disks = OnDisks::default();
        disks.config = Some(config.clone());
        disks
    }

    /// Opens a store with these bytes. Returns its contents, or `None` if it was put aside.
    fn reopen(dir: &Path, bytes: &[u8]) -> Option<Saved> {
        std::fs::write(dir.join("raft.redb"), bytes).unwrap();
        let saved = open(dir).unwrap().store.load().unwrap();
        let Ok(kept) = std::fs::read(dir.join(DAMAGED_STORE)) else {
            return Some(saved);
        };
        assert!(
            kept == bytes && saved.memory != 0 && saved.hard == Hard::default(),
            "{saved:?}"
        );
        std::fs::remove_file(dir.join(DAMAGED_STORE)).unwrap();
        None
    }

    #[test]
    fn a_damaged_store_is_put_aside() {
        let dir = tempfile::tempdir().unwrap();
        let (saved, files) = store_with_a_vote(dir.path());
        for good in files {
            assert_eq!(reopen(dir.path(), &good).as_ref(), Some(&saved));
            for part in [&b"archive"[..], &[0x55, 0x66, 1], b"redb"] {
                let mut bad = good.clone();
                for (at, _) in good
                    .windows(part.len())
                    .enumerate()
                    .filter(|(_, bytes)| *bytes == part)
                {
                    bad[at] ^= 1;
                }
                assert_eq!(reopen(dir.path(), &bad), None, "{part:?}");
            }

            for length in [0, 100, good.len() / 2] {
                assert_eq!(
                    reopen(dir.path(), &good[..length]),
                    None,
                    "cut to {length} bytes"
                );
            }
        }

        let lost = open(dir.path())
            .unwrap()
            .check_memory(dir.path(), carrying(&newest(&saved).unwrap()));
        assert!(
            matches!(lost, Err(StateError::Forgotten(_))),
            "no other node can let the only voter back in"
        );
    }

    #[test]
    fn an_old_store_yields_to_the_disks() {
        let dir = tempfile::tempdir().unwrap();
        let own = newest(&store_with_a_vote(dir.path()).0).unwrap();
        let later = Config {
            epoch: own.epoch.next(),
            ..own.clone()
        };
        let start = |kept: &Config| {
            open(dir.path())
                .unwrap()
                .check_memory(dir.path(), carrying(kept))
                .map(drop)
        };

        assert!(start(&own).is_ok() && matches!(start(&later), Err(StateError::Outdated(_))));
        let survivor =
            crate::shell::survivor::Survivor::find(dir.path(), Some(later.clone())).unwrap();
        assert!(survivor.has_forgotten && survivor.config == later);
        survivor.go_on_alone().unwrap();
        assert!(start(&later).is_ok());
    }

    #[test]
    fn no_flipped_bit_changes_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let (saved, files) = store_with_a_vote(dir.path());
        let mut rng = cluster::prng::Prng::new(1);
        for good in files {
            let used: Vec<usize> = (0..good.len())
                .filter(|at| good[*at] != 0 && good[*at] != 0xff)
                .collect();
            for _ in 0..25 {
                let mut bad = good.clone();
                let at = used[rng.below(used.len() as u64) as usize];
                let bit = rng.below(8);
                bad[at] ^= 1 << bit;
                assert!(
                    reopen(dir.path(), &bad).is_none_or(|found| found == saved),
                    "bit {bit} of byte {at}"
                );
            }
        }
    }

    #[test]
    fn foreign_state_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity");
        init(
            dir.path(),
            "n1",
            "127.0.0.1:7440",
            "test",
            Timing::default(),
        )
        .unwrap();

        let good = std::fs::read(&path).unwrap();
        std::fs::write(&path, b"hello").unwrap();
        assert!(matches!(open(dir.path()), Err(StateError::Foreign(_))));
        let mut other = good.clone();
        other[8] = 9;
        std::fs::write(&path, &other).unwrap();
        assert!(matches!(
            open(dir.path()),
            Err(StateError::Version { found: 9, .. })
        ));

        let mut damaged = good.clone();
        damaged[60] ^= 1;
        std::fs::write(&path, &damaged).unwrap();
        assert!(matches!(open(dir.path()), Err(StateError::Damaged(_))));
        assert!(
            init(
                &dir.path().join("x"),
                "bad name",
                "127.0.0.1:1",
                "test",
                Timing::default()
            )
            .is_err()
        );
        assert!(!dir.path().join("x").exists(), "a refusal leaves nothing");
    }
}
