//! Shares: directories for machines outside the cluster, over NFS or SMB.
//!
//! An address with its shares is one service. Its owner turns it into an ordinary command, so a
//! supervisor knows nothing of shares. That command is the helper in `shell`, which asks the daemon
//! for the shares and their mount, and becomes the stock server. `owner` asks that server what it
//! really serves, and `report` words the answer.
//!
//! Excludes: the commands (`admin`), and the border of a server's mount (the crate `fuse`).

mod owner;
pub(crate) mod report;
pub(crate) mod shell;

use crate::machine::FileServer;
use crate::spec::Accounts;
use cluster::config::DirectoryId;
use serde::{Deserialize, Serialize};

/// The key of the users of all SMB shares, beside the catalog.
pub(crate) const ACCOUNTS: &str = "smb-accounts";

/// All that the helper needs to start or reload a server. A helper has the version of its
/// supervisor, which outlives upgrades, so this only gains fields with defaults.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServerPlan {
    pub server: FileServer,
    /// The name of the file system of the shares.
    pub fs: String,
    /// For NFS, the root of the file system with the records of the clients.
    pub state_root: Option<DirectoryId>,
    /// For SMB, the users.
    pub accounts: Accounts,
}
