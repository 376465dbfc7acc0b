//! The kinds of limits that a file system's quotas have had. The quota file has the limits
//! themselves, so after its loss only this tells which accounts may have had one.

use serde::{Deserialize, Serialize};

/// Whom a limit binds. Add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LimitKind {
    /// The whole file system.
    Root,
    /// A directory below the root.
    Directory,
    /// One user, or every user.
    User,
    /// One group, or every group.
    Group,
}
