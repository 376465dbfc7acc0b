//! Recognises the files in which SQLite and LMDB keep their shared memory.
//!
//! Both libraries lock such a file before they map it, and `mmap` sends no request. So the locked
//! byte and the file's name are the evidence.

use fs::{FileKind, FileSystem, FsError, Ino};
use sld::locks::LockRange;

/// `UNIX_SHM_DMS` in SQLite's os_unix.c.
const SQLITE_SWITCH: u64 = 128;
/// See `mdb_env_excl_lock` in LMDB's mdb.c.
const LMDB_SWITCH: u64 = 0;
/// `MDB_MAGIC`, which follows the header of the first page of a data file.
const LMDB_MAGIC: u32 = 0xBEEF_C0DE;
/// That header's length depends on the build. These bytes include the magic number in any case.
const LMDB_HEAD_BYTES: u32 = 32;

/// A library whose processes share memory through a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Library {
    Sqlite,
    Lmdb,
}

impl Library {
    pub(crate) const ALL: [Library; 2] = [Library::Sqlite, Library::Lmdb];

    /// The switch byte.
    pub(crate) fn switch(self) -> LockRange {
        let byte = match self {
            Library::Sqlite => SQLITE_SWITCH,
            Library::Lmdb => LMDB_SWITCH,
        };
        LockRange {
            start: byte,
            end: byte,
        }
    }

    /// The library whose switch byte is exactly this range.
    pub(crate) fn with_switch(range: LockRange) -> Option<Library> {
        Library::ALL
            .into_iter()
            .find(|library| library.switch() == range)
    }

    /// Whether a range is the switch byte, alone or merged with the library's locks beside it. A
    /// longer lock, such as a backup's, says nothing about the shared memory.
    pub(crate) fn is_users_lock(self, range: LockRange) -> bool {
        match self {
            // Readers lock the bytes before it.
            Library::Sqlite => range.end == SQLITE_SWITCH,
            // A reader locks the byte at its process id, which is often 1 in a container.
            Library::Lmdb => range.start == LMDB_SWITCH && range.end <= LMDB_SWITCH + 1,
        }
    }

    /// Whether a file holds this library's shared memory.
    pub(crate) async fn owns(self, fs: &FileSystem, ino: Ino) -> Result<bool, FsError> {
        for (directory, name) in fs.remembered_names(ino).await? {
            let name = match name {
                Some(name) => name.to_vec(),
                None => name_in_directory(fs, ino).await?,
            };
            let is_match = match (self, name.strip_suffix(b"-lock")) {
                (Library::Sqlite, _) => name.ends_with(b"-shm"),
                (Library::Lmdb, None | Some([])) => name == b"lock.mdb",
                // Many other programs give their lock files such a name.
                (Library::Lmdb, Some(data_name)) => is_lmdb_data(fs, directory, data_name).await?,
            };
            if is_match {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The name of an inode that has not kept it. Empty if the file was removed.
async fn name_in_directory(fs: &FileSystem, ino: Ino) -> Result<Vec<u8>, FsError> {
    let path = fs.path_of(ino).await?.unwrap_or_default();
    let name = path.rsplit(|byte| *byte == b'/').next();
    Ok(name.unwrap_or_default().to_vec())
}

/// Whether a name may lead to the data of LMDB. The creator of a database writes the magic number
/// before it shares the switch byte.
async fn is_lmdb_data(fs: &FileSystem, directory: Ino, name: &[u8]) -> Result<bool, FsError> {
    let has_magic = async {
        let data = fs.lookup(directory, name).await?;
        if data.kind != FileKind::File {
            // Only the program's kernel can follow a link.
            return Ok(data.kind == FileKind::Symlink);
        }

        let head = fs
            .read_unnoticed(data.ino, 0, LMDB_HEAD_BYTES)
            .await?
            .contiguous();
        let magic = LMDB_MAGIC.to_ne_bytes();
        Ok(head.chunks(magic.len()).any(|word| word == magic))
    };
    match has_magic.await {
        Err(FsError::NotFound | FsError::Stale) => Ok(false),
        result => result,
    }
}
