//! Bugs that tests switch on, to show that they would notice. The product has none of this code.

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    UnorderedRecords,
    RecordBeforeCopy,
    RecordBeforePointer,
    OverwriteBeforeRecord,
    RecordBeforeUnlink,
    FreeBeforeUnrecord,
    CollectorFrees,
    RemovedOwnsNothing,
    OldView,
    RepairIgnoresArchive,
    PointerBeforeRelease,
    FreeBeforeReturn,
    OverwriteIgnoresReturn,
    FreeIgnoresReturn,
    RevivalBeforeEntry,
    DeadShareIsFree,
    CountDropsRecent,
    ClosesLaterSlots,
    MoveIgnoresAncestors,
    RemovalIgnoresLeaves,
    MoveIgnoresLinks,
    MoveIgnoresRenames,
    DiscardIgnoresSuccessors,
    LostBlockIsUnchanged,
    RepairLeavesNoMark,
    UnreadableSuccessorReplaces,
    RemadeFileIsRemoved,
    RestoreIgnoresLostBlocks,
    RestoreRemovesOldFiles,
    MoveLeavesNoMark,
    SearchIgnoresStrays,
}

#[cfg(test)]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(crate) const fn is(_: Bug) -> bool {
    false
}

/// Runs a test, which must pass. It must then fail with each of these bugs.
#[cfg(test)]
pub(crate) fn require_found(bugs: &[Bug], test: impl AsyncFn()) {
    let run = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(test())
    };
    run();

    for bug in bugs {
        PLANTED.set(Some(*bug));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
        PLANTED.set(None);
        assert!(result.is_err(), "the test does not find {bug:?}");
    }
}
