//! The changes that an echo can repeat.

pub(crate) use fs::feed::File as Inode;

/// A name in a directory. Any other inode can take that number while the event waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EventPlace {
    pub(crate) directory: Inode,
    pub(crate) name: Vec<u8>,
}

/// An event without a place is for the watches of the inode itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Create {
        inode: Inode,
        place: EventPlace,
    },
    Link {
        inode: Inode,
        place: EventPlace,
    },
    Delete {
        inode: Inode,
        place: EventPlace,
    },
    Move {
        inode: Inode,
        from: EventPlace,
        to: EventPlace,
        replaced: Option<Inode>,
    },
    /// `inode` has moved, and `other` has moved the opposite way.
    Exchange {
        inode: Inode,
        from: EventPlace,
        to: EventPlace,
        other: Inode,
    },
    Modify {
        inode: Inode,
        place: Option<EventPlace>,
    },
    Attrib {
        inode: Inode,
        place: Option<EventPlace>,
    },
    Close {
        inode: Inode,
        place: Option<EventPlace>,
    },
}
