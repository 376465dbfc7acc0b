//! The values in facts that belong to the layers above. They stand here because other versions of
//! the daemon read them.

use fs::FsError;
use fuser::InitFlags;

/// The version and the features from the kernel's `INIT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Greeting {
    pub(crate) version: (u32, u32),
    pub(crate) flags: u64,
}

impl Greeting {
    /// No kernel has this flag. It says that the daemon which has answered `INIT` knows
    /// `FUSE_HAS_SYNCFS`.
    // Window rc.4: it records that offer of the kernel, but does not accept it.
    pub(crate) const KNOWS_SYNCFS: u64 = 1 << 63;

    /// Whether the kernel sends SYNCFS even without a block device.
    pub(crate) fn sends_syncfs(self) -> bool {
        let both = InitFlags::FUSE_HAS_SYNCFS.bits() | Greeting::KNOWS_SYNCFS;
        self.flags & both == both
    }

    /// Whether the kernel can send requests a second time, as Linux can since 6.9.
    pub(crate) fn can_resend(self) -> bool {
        self.flags & InitFlags::FUSE_HAS_RESEND.bits() != 0
    }
}

/// Why a file could not take what programs have stored through a mapping. The mount state has these
/// numbers, so none may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WritebackFailure {
    /// Any other error, such as a damaged block. The daemon's log names it.
    Other = 0,
    /// The file system was full.
    NoSpace = 1,
    /// A quota was used up.
    OverQuota = 2,
    /// Another node had changed the same bytes.
    Conflict = 3,
}

impl WritebackFailure {
    pub(crate) fn from_number(number: u64) -> WritebackFailure {
        [
            WritebackFailure::NoSpace,
            WritebackFailure::OverQuota,
            WritebackFailure::Conflict,
        ]
        .into_iter()
        .find(|failure| *failure as u64 == number)
        .unwrap_or(WritebackFailure::Other)
    }

    /// The error for the file's further pages.
    pub(crate) fn error(self) -> FsError {
        match self {
            WritebackFailure::Other => FsError::Refused,
            WritebackFailure::NoSpace => FsError::NoSpace,
            WritebackFailure::OverQuota => FsError::OverQuota,
            WritebackFailure::Conflict => FsError::Conflict,
        }
    }
}

/// The watchers that a gap may leave wrong despite its sweep. `status` notes it if there are any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Concern {
    /// The mount has had the writer's final answer, or `status` knows of the gap already.
    #[default]
    Nobody = 0,
    /// Those whose inodes have changed.
    Some = 1,
    /// The mount was behind, or has dropped events. The sweep cannot see writes to old files.
    All = 2,
}

impl Concern {
    pub(crate) fn from_word(word: u64) -> Concern {
        match word {
            0 => Concern::Nobody,
            1 => Concern::Some,
            _ => Concern::All,
        }
    }
}

/// A process that has made the echoes of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LastEcho {
    pub(crate) process: u32,
    /// The process namespace in which that id counts.
    pub(crate) namespace: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_accepted_offer_brings_syncfs() {
        let sends = |flags| {
            let greeting = Greeting {
                version: (7, 47),
                flags,
            };
            greeting.sends_syncfs()
        };
        let offer = InitFlags::FUSE_HAS_SYNCFS.bits();
        assert!(sends(offer | Greeting::KNOWS_SYNCFS));
        assert!(!sends(offer) && !sends(Greeting::KNOWS_SYNCFS));
    }
}
