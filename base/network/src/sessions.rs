//! Decides which incoming session of a peer's channel is the newest.
//!
//! Each session has its own task, and data of a broken connection is still read after its end. So
//! the messages of an old session may arrive after the next one has started. A session can also be
//! lost before this node learns of it. Peers number their sessions, so that this node detects both.
//!
//! Invariants:
//! - After a session has started here, nothing is received from an older one. But a peer that was
//!   rolled back uses old numbers for new sessions. So a session that has long ended bars none.
//! - The channel is notified of each loss, at the latest when the next session starts. A peer can
//!   continue to send into a session that has already ended here. Its replies to newer requests are
//!   then lost as well.
//!
//! Excludes: the contents of a session (`frame`), and who can open one (the parent module).

use super::frame::Hello;
use cluster::VecMap;
use cluster::ids::{Incarnation, NodeId};
use cluster::transport::Channel;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// How long after the end of a session the hello of an older one may still arrive.
const LATE_MAX: Duration = super::CONNECT_MAX;

#[derive(Clone, Copy, Debug)]
struct Newest {
    incarnation: Incarnation,
    number: u64,
    ended: Option<Instant>,
}

impl Newest {
    fn has_long_ended(&self) -> bool {
        self.ended.is_some_and(|ended| ended.elapsed() > LATE_MAX)
    }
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
                if !last.has_long_ended() {
                    return Begun::TooLate;
                }
                Begun::AfterLoss
            }
            // The task of the old session notices that a newer one has started.
            Some(last) if last.ended.is_none() => Begun::AfterLoss,
            _ if number == 0 => Begun::First,
            _ => Begun::AfterLoss,
        };

        all.insert(
            (node, channel),
            Newest {
                incarnation,
                number,
                ended: None,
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
            ended: None,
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
                newest.ended = Some(Instant::now());
                true
            }
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_peer_from_the_past_gets_sessions() {
        let sessions = Sessions::default();
        let hello = |number| Hello {
            channel: Channel::Raft,
            node: NodeId(2),
            incarnation: Incarnation(1),
            number,
        };
        sessions.begin(hello(900));
        sessions.end(hello(900));
        assert_eq!(sessions.begin(hello(3)), Begun::TooLate);

        tokio::time::sleep(LATE_MAX * 2).await;
        assert_eq!(sessions.begin(hello(4)), Begun::AfterLoss);
    }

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
