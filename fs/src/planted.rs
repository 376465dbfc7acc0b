//! Bugs that tests switch on, to show that they would notice. The product has none of this code.

/// A rule that a test can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    RecordBeforeCopy,
    RecordBeforePointer,
    OverwriteBeforeRecord,
    RecordBeforeUnlink,
    FreeBeforeUnrecord,
    CollectorFrees,
    RemovedOwnsNothing,
    OldView,
    RepairIgnoresHistory,
    DeadShareIsFree,
    CountDropsRecent,
    ClosesLaterSlots,
}

#[cfg(test)]
thread_local! {
    pub(crate) static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn is(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

#[cfg(not(test))]
pub(crate) const fn is(_: Bug) -> bool {
    false
}
