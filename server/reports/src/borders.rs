//! The *border* of a file server's own mount: the directories that this mount shows, and the orders
//! that make and change it.
//!
//! Excludes: the shares as an administrator describes them (`services`), and the checks (`fuse`).

use cluster::config::DirectoryId;
use serde::{Deserialize, Serialize};

/// The protocol of a file server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Its clients can name any inode, so the mount checks each request.
    Nfs,
    /// Its clients can only name paths.
    Smb,
}

/// One share of a file server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedDirectory {
    /// The name of its entry in the mount's root, in decimal.
    pub number: u32,
    /// The directory, under all paths that it ever has.
    pub directory: DirectoryId,
    /// Whether clients may only read. For SMB, only the server enforces that.
    pub is_read_only: bool,
}

/// All that a file server's mount shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Border {
    /// The name of the file system.
    pub fs: String,
    /// The server's protocol.
    pub protocol: Protocol,
    /// The entries of the mount's root.
    pub shares: Vec<SharedDirectory>,
}

/// An order for the mount of a file server on this node. The answer is the mount's path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BorderOrder {
    /// Makes a new mount, and removes the service's earlier one.
    Open {
        /// The name of the server's service, which is the same on each node.
        service: String,
        /// What the mount shows.
        border: Border,
        /// A process that lives as long as the server. The mount ends with it. If the mount breaks,
        /// the daemon kills this process.
        server_pid: u32,
        /// How long clients may reclaim the locks that they had from the previous server. The time
        /// begins when the server first looks a share up.
        grace_s: u32,
    },
    /// Replaces the shares of a mount.
    Update {
        /// The name of the server's service.
        service: String,
        /// All shares from now on.
        shares: Vec<SharedDirectory>,
    },
    /// Removes a mount, if there is one. The answer is empty.
    Close {
        /// The name of the server's service.
        service: String,
    },
}

impl std::fmt::Display for Protocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Protocol::Nfs => "nfs",
            Protocol::Smb => "smb",
        })
    }
}
