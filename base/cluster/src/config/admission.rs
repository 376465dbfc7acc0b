//! Admission of nodes: join tokens, and the keys that identify nodes.
//!
//! Invariants:
//! - A token admits no more machines than it was issued for, even if they ask several members at
//!   once.
//! - A node's key is registered once and never changes.

use super::{Applied, Config, JoinTokenInfo, NodeInfo, TOKENS_MAX, refuse};
use crate::ids::{Epoch, Incarnation, NodeId};

impl Config {
    pub(super) fn token_add(&mut self, hash: [u8; 32], token: JoinTokenInfo) -> Applied {
        self.tokens.insert(hash, token);
        while self.tokens.len() > TOKENS_MAX {
            let first = self
                .tokens
                .iter()
                .min_by_key(|(hash, t)| (t.expires_unix, **hash))
                .map(|(hash, _)| *hash);
            if let Some(hash) = first {
                self.tokens.remove(&hash);
            }
        }
        Applied::Ok
    }

    pub(super) fn node_with_key(&self, key: [u8; 32]) -> Option<NodeId> {
        let found = self.nodes.iter().find(|(_, node)| node.key == Some(key));
        found.map(|(id, _)| *id)
    }

    pub(super) fn node_admit(
        &mut self,
        name: &str,
        addr: &str,
        key: [u8; 32],
        token: &[u8; 32],
    ) -> Result<Applied, Applied> {
        if let Some(id) = self.node_with_key(key) {
            // The node was admitted already, but the reply was lost.
            return Ok(Applied::Node(id));
        }

        let uses = self
            .tokens
            .get(token)
            .ok_or_else(|| refuse("the token was revoked"))?
            .uses;
        if uses == Some(0) {
            return Err(refuse("the token is used up"));
        }

        // A join that failed after this point is retried with another key. Members may have stored
        // the first key, so the node gets a new id.
        let never_up = |node: &NodeInfo| {
            node.changed == Epoch(0) && node.incarnation == Incarnation(0) && !node.voter
        };
        let failed = self
            .nodes
            .iter()
            .find(|(_, node)| node.name == name && node.addr == addr && never_up(node));
        if let Some(id) = failed.map(|(id, _)| *id) {
            self.nodes.remove(&id);
        }

        let joined = self.node_join(name, addr)?;
        if let Applied::Node(id) = joined {
            self.nodes.entry(id).and_modify(|node| node.key = Some(key));
        }

        // A used-up token is kept until it expires, because the last machine may have to retry.
        self.tokens
            .entry(*token)
            .and_modify(|token| token.uses = uses.map(|uses| uses - 1));
        Ok(joined)
    }

    pub(super) fn node_key(&mut self, id: NodeId, key: [u8; 32]) -> Result<Applied, Applied> {
        let node = self
            .nodes
            .get_mut(&id)
            .ok_or_else(|| refuse(format!("there is no node {id}")))?;
        if *node.key.get_or_insert(key) != key {
            return Err(refuse(format!("{} is known by another key", node.name)));
        }
        Ok(Applied::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Command;

    fn config() -> Config {
        let mut config = Config::default();
        config.apply(&Command::Init {
            cluster: [1; 16],
            name: "c".into(),
        });
        config
    }

    fn admit(config: &mut Config, name: &str) -> Applied {
        let key = [name.as_bytes()[0]; 32];
        config.apply(&Command::NodeAdmit {
            name: name.into(),
            addr: format!("{name}:1"),
            key,
            token: [7; 32],
        })
    }

    #[test]
    fn tokens_are_used_up() {
        let mut config = config();
        assert!(
            matches!(admit(&mut config, "a"), Applied::Refused(_)),
            "there is no token"
        );

        config.apply(&Command::TokenIssue {
            hash: [7; 32],
            expires_unix: 10,
            uses: Some(2),
        });
        assert_eq!(admit(&mut config, "a"), Applied::Node(NodeId(1)));
        assert_eq!(
            admit(&mut config, "a"),
            Applied::Node(NodeId(1)),
            "a retry after a lost reply"
        );
        assert_eq!(admit(&mut config, "b"), Applied::Node(NodeId(2)));
        assert!(
            matches!(admit(&mut config, "c"), Applied::Refused(why) if why.contains("used up"))
        );
        assert_eq!(config.nodes.len(), 2);
    }

    #[test]
    fn refused_joins_use_no_token() {
        let mut config = config();
        config.apply(&Command::TokenIssue {
            hash: [7; 32],
            expires_unix: 10,
            uses: Some(1),
        });
        assert!(matches!(
            admit(&mut config, "bad name"),
            Applied::Refused(_)
        ));
        assert_eq!(admit(&mut config, "a"), Applied::Node(NodeId(1)));
    }

    #[test]
    fn retried_joins_get_new_ids() {
        let mut config = config();
        config.apply(&Command::TokenIssue {
            hash: [7; 32],
            expires_unix: 10,
            uses: None,
        });

        let again = |key| Command::NodeAdmit {
            name: "a".into(),
            addr: "a:1".into(),
            key: [key; 32],
            token: [7; 32],
        };
        assert_eq!(config.apply(&again(1)), Applied::Node(NodeId(1)));
        assert_eq!(config.apply(&again(2)), Applied::Node(NodeId(2)));
        assert_eq!(config.nodes.len(), 1);

        config.apply(&Command::NodeUp {
            node: NodeId(2),
            incarnation: Incarnation(1),
            addr: "a:1".into(),
        });
        assert!(
            matches!(config.apply(&again(3)), Applied::Refused(_)),
            "the node was already a member"
        );
    }

    #[test]
    fn keys_are_registered_once() {
        let mut config = config();
        config.apply(&Command::NodeJoin {
            name: "a".into(),
            addr: "a:1".into(),
        });
        let key = |key| Command::NodeKey {
            node: NodeId(1),
            key: [key; 32],
        };
        assert_eq!(config.apply(&key(1)), Applied::Ok);
        assert_eq!(config.apply(&key(1)), Applied::Ok);
        assert!(matches!(config.apply(&key(2)), Applied::Refused(_)));
    }
}
