//! Bugs that tests and the simulator switch on, to show that they would notice.
//!
//! Invariant: a build without debug assertions contains none of them. [`Planted`] is empty there,
//! and each question to it is the constant `false`.

/// A rule of the shared disk that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node that returns asks only before it takes its tokens.
    AsksFirst,
    /// A node that returns drops a used object without those that are tied to it.
    IgnoresTies,
    /// Only a change counts as a use.
    FreeReads,
    /// A node forgets that it has called a lock free.
    ForgetsAnswers,
    /// A daemon leaves a record to its successor that lacks its grants.
    StoresNoGrants,
    /// A snapshot costs an absent node nothing.
    IgnoresSnapshots,
    /// A holder does not report the data that it has overwritten, so other nodes wake old blocks.
    HidesOverwrites,
    /// A search for leaks does not wait for early data.
    SearchesWithoutLockout,
    /// The loss of a tenancy costs the node none of its changes.
    IgnoresEvictions,
    /// A node keeps its unwritten changes when their file system reverts.
    KeepsAbandonedChanges,
    /// Versions do not wait for versions in other mirrors.
    IgnoreCrossEdges,
    /// Contents merge, whatever level they need.
    CoalesceAlways,
    /// The write-behind drops the versions of a freed block, even if other versions need them.
    CancelAlways,
    /// A removal does not wait for its program's earlier renames and links.
    IgnoresSuccessors,
    /// A writer does not say that it has dropped records which a follower wants.
    HidesOverruns,
    /// A fetch that the cache has dropped still brings its blocks.
    KeepsFetches,
    /// A node keeps its lease of a region that has gone back to the pool.
    KeepsTrimmedLeases,
    /// A node that returns does not notice that regions have gone back to the pool.
    IgnoresTrims,
}

/// The bug that a test has planted. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Planted {
    #[cfg(debug_assertions)]
    bug: Option<Bug>,
}

#[cfg(debug_assertions)]
impl Planted {
    /// Plants a bug. Only a build without debug assertions returns `None`.
    pub fn new(bug: Bug) -> Option<Planted> {
        Some(Planted { bug: Some(bug) })
    }

    pub(crate) fn is(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }
}

#[cfg(not(debug_assertions))]
impl Planted {
    /// Returns `None`, because this build has no bugs to plant.
    pub fn new(_: Bug) -> Option<Planted> {
        None
    }

    pub(crate) const fn is(self, _: Bug) -> bool {
        false
    }
}
