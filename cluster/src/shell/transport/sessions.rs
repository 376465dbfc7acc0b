//! Decides which incoming session of a peer's channel is the newest.
//!
//! Each session has its own task, and data of a broken connection is still read after its end. So
//! the messages of an old session may arrive after the next one has started. A session can also be
//! lost before this node learns of it. Peers number their sessions, so that this node detects both.
//!
//! Invariants:
//! - After a session has started here, nothing is received from an older one.
//! - The channel is notified of each loss, at the latest when the next session starts. A peer can
//!   continue to send into a session that has already ended here. Its replies to newer requests are
//!   then lost as well.
//!
//! Excludes: the contents of a session (`frame`), and who can open one (the parent module).

use super::frame::Hello;
use crate::VecMap;
use crate::ids::{Incarnation, NodeId};
use crate::transport::Channel;
use parking_lot::Mutex;

#[derive(Clone, Copy, Debug)]
struct Newest {
    incarnation: Incarnation,
    number: u64,
    has_ended: bool,
}

/// The newest session of each peer and channel.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<VecMap<(NodeId, Channel), Newest>>);

/// The result of starting a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Begun {
    /// It is the first session.
    First,
    /// Messages may have been lost before it, and the channel does not know yet.
    AfterLoss,
    /// A newer session has already started.
    TooLate,
}

impl Sessions {
    /// Records the start of a session.
    pub(super) fn begin(&self, hello: Hello) -> Begun {
        let Hello {
            channel,
            node,
            incarnation,
            number,
            ..
        } = hello;
        let mut all = self.0.lock();
        let begun = match all.get(&(node, channel)) {
            Some(last) if (last.incarnation, last.number) > (incarnation, number) => {
                return Begun::TooLate;
            }
            // The task of the old session notices that a newer one has started.
            Some(last) if !last.has_ended => Begun::AfterLoss,
            _ if number == 0 => Begun::First,
            _ => Begun::AfterLoss,
        };

        all.insert(
            (node, channel),
            Newest {
                incarnation,
                number,
                has_ended: false,
            },
        );
        begun
    }

    /// Whether no newer session has started.
    pub(super) fn is_newest(&self, hello: Hello) -> bool {
        let all = self.0.lock();
        all.get(&(hello.node, hello.channel))
            .is_some_and(|n| (n.incarnation, n.number) == (hello.incarnation, hello.number))
    }

    /// Refuses everything from a removed node.
    pub(super) fn close(&self, node: NodeId) {
        let over = Newest {
            incarnation: Incarnation(u64::MAX),
            number: u64::MAX,
            has_ended: true,
        };
        let mut all = self.0.lock();
        for channel in Channel::ALL {
            all.insert((node, channel), over);
        }
    }

    /// Records the end of a session. Returns whether the channel must be notified. If a newer
    /// session has started, that has already happened.
    pub(super) fn end(&self, hello: Hello) -> bool {
        let mut all = self.0.lock();
        let newest = all.get_mut(&(hello.node, hello.channel));
        match newest.filter(|n| (n.incarnation, n.number) == (hello.incarnation, hello.number)) {
            Some(newest) => {
                newest.has_ended = true;
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_ends_its_session() {
        let sessions = Sessions::default();
        let hello = |life, number| Hello {
            channel: Channel::Lock,
            node: NodeId(2),
            incarnation: Incarnation(life),
            number,
        };
        assert_eq!(sessions.begin(hello(1, 0)), Begun::First);
        assert!(sessions.is_newest(hello(1, 0)) && sessions.end(hello(1, 0)));
        assert_eq!(
            sessions.begin(hello(1, 1)),
            Begun::AfterLoss,
            "the peer may have answered in the first one after its end here"
        );
        assert_eq!(
            sessions.begin(hello(1, 2)),
            Begun::AfterLoss,
            "the last one has not ended here"
        );
        assert!(
            !sessions.is_newest(hello(1, 1)) && !sessions.end(hello(1, 1)),
            "the channel was already notified"
        );
        assert!(sessions.is_newest(hello(1, 2)) && sessions.end(hello(1, 2)));
        assert_eq!(
            sessions.begin(hello(1, 4)),
            Begun::AfterLoss,
            "one session was lost in transit"
        );
        assert_eq!(sessions.begin(hello(1, 3)), Begun::TooLate);
        assert_eq!(
            sessions.begin(hello(2, 0)),
            Begun::AfterLoss,
            "the old process's session is still open here"
        );
        assert!(!sessions.end(hello(1, 4)) && sessions.end(hello(2, 0)));
        assert_eq!(sessions.begin(hello(3, 0)), Begun::First);

        let other = Hello {
            channel: Channel::Mirror,
            ..hello(3, 7)
        };
        assert_eq!(sessions.begin(other), Begun::AfterLoss);
    }
}
