//! Join tokens: listing them, revoking them, and removing those that have expired.
//!
//! Invariant: the time that is left to a token never grows, however the date moves.

use crate::members::MemberTopic;
use cluster::config::{Command, Config, JoinTokenInfo};
use cluster::ids::hex;
use consensus::shell::identity::JoinToken;
use failure::{Outcome, bail};
use reports::answer::JoinTokenStatus;
use reports::rules::timers::{Timed, Timers};
use std::sync::Arc;
use std::time::Duration;

/// How many bytes of a token's hash form the id by which people name it.
const ID_BYTES: usize = 4;
/// The interval between two looks for expired tokens.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The reading at which the timer of each token ends. It is a hundred years.
const TIMER_END_S: u64 = 100 * 365 * 24 * 3600;

/// The short id by which people name the token with this hash.
fn id(hash: &[u8; 32]) -> String {
    hex(&hash[..ID_BYTES])
}

/// The hashes of the tokens that a user means. `token` is an id or a whole token, and `None` means
/// all. Fails if `token` matches none.
fn meant(config: &Config, token: Option<&str>) -> Outcome<Vec<[u8; 32]>> {
    let Some(text) = token.map(str::trim) else {
        return Ok(config.tokens.keys().copied().collect());
    };

    let hash_of_whole = JoinToken::parse(text).and_then(|token| token.hash()).ok();
    let is_meant = |hash: &&[u8; 32]| match hash_of_whole {
        Some(given) => **hash == given,
        None => id(hash).eq_ignore_ascii_case(text),
    };
    let found: Vec<[u8; 32]> = config.tokens.keys().filter(is_meant).copied().collect();
    if found.is_empty() {
        bail!("there is no such token; 'pulsar token list' shows the valid ones");
    }
    Ok(found)
}

/// Whether a token can still admit a machine. The configuration also keeps used-up tokens, and
/// expired ones for a moment.
fn is_valid(token: &JoinTokenInfo, now: u64) -> bool {
    token.expires_unix > now && token.uses != Some(0)
}

/// Describes the revocation of `hashes`. Counts only the tokens that were still valid in `before`.
fn revoked_text(before: &Config, hashes: &[[u8; 32]], now: u64) -> String {
    let was_valid = |hash: &[u8; 32]| {
        before
            .tokens
            .get(hash)
            .is_some_and(|token| is_valid(token, now))
    };
    let valid: Vec<[u8; 32]> = hashes.iter().copied().filter(was_valid).collect();
    match &valid[..] {
        [] => "there was no valid token to revoke".into(),
        [only] => format!("token {} is revoked", id(only)),
        all => format!("{} tokens are revoked", all.len()),
    }
}

/// The hashes of the tokens that have expired, by the date or by the time that has really passed.
///
/// Each token has a timer, and expires when that reads [`TIMER_END_S`]. This moves the timer
/// forward until no more time is left on it than the date allows. A timer never goes back, so a
/// clock that is set back prolongs no token.
fn expired(config: &Config, timers: &mut Timers, now: u64) -> Vec<[u8; 32]> {
    // The first eight bytes of a token's hash identify its timer.
    let key = |hash: &[u8; 32]| u64::from_le_bytes(std::array::from_fn(|at| hash[at]));
    timers.track(Timed::Tokens, config.tokens.keys().map(key));

    let mut expired = Vec::new();
    for (hash, token) in &config.tokens {
        let left_s = token.expires_unix.saturating_sub(now);
        let reading_by_date_s = TIMER_END_S.saturating_sub(left_s);
        timers.raise(Timed::Tokens, key(hash), reading_by_date_s);
        if timers.seconds(Timed::Tokens, key(hash)) >= TIMER_END_S {
            expired.push(*hash);
        }
    }
    expired
}

impl MemberTopic {
    /// Removes the expired tokens until the node stops, so that no slow clock can revive one.
    pub(super) async fn remove_expired_tokens(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !self.base.is_in_majority() || !self.base.knows_date() {
                continue;
            }

            let config = self.base.config();
            let now = self.base.date_s();
            let hashes = expired(&config, &mut self.base.clocks.timers.lock(), now);
            for hash in hashes {
                if let Err(e) = self.base.commit(Command::TokenRemove { hash }).await {
                    tracing::warn!("cannot remove the expired join token {}: {e}", id(&hash));
                }
            }
        }
    }

    /// The join tokens that can still admit a machine.
    pub async fn token_list(&self) -> Outcome<Vec<JoinTokenStatus>> {
        self.base.until_member().await?;
        let config = self.base.config();
        let now = self.base.checked_date_s().await;

        let mut valid = Vec::new();
        for (hash, token) in &config.tokens {
            if is_valid(token, now) {
                valid.push(JoinTokenStatus {
                    id: id(hash),
                    valid_s: token.expires_unix - now,
                    uses: token.uses,
                });
            }
        }
        Ok(valid)
    }

    /// Revokes one join token, given whole or by its id, or all if `token` is `None`.
    pub async fn token_revoke(&self, token: Option<&str>) -> Outcome<String> {
        self.base.until_member().await?;
        let config = self.base.config();
        let now = self.base.checked_date_s().await;

        // This removes invalid tokens as well, because a node with a slower clock may still accept
        // an expired one.
        let hashes = meant(&config, token)?;
        for hash in &hashes {
            self.base
                .propose(Command::TokenRemove { hash: *hash })
                .await?;
        }
        Ok(match (token, &hashes[..]) {
            (Some(_), [named]) => format!("token {} is revoked", id(named)),
            _ => revoked_text(&config, &hashes, now),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_clock_prolongs_no_token() {
        let mut config = Config::default();
        let token = JoinTokenInfo {
            expires_unix: 5060,
            uses: None,
        };
        config.tokens.insert([1; 32], token);
        assert_eq!(expired(&config, &mut Timers::default(), 5060), [[1; 32]]);

        let timers = &mut Timers::default();
        assert!(expired(&config, timers, 5000).is_empty());
        timers.advance(Duration::from_secs(59));
        assert!(expired(&config, timers, 0).is_empty());
        timers.advance(Duration::from_secs(1));
        assert_eq!(expired(&config, timers, 0), [[1; 32]]);
    }

    #[test]
    fn revocation_counts_only_valid_tokens() {
        let mut config = Config::default();
        for (byte, expires_unix, uses) in [(1, 10, None), (2, 20, Some(1)), (3, 30, Some(0))] {
            config
                .tokens
                .insert([byte; 32], JoinTokenInfo { expires_unix, uses });
        }

        let all = meant(&config, None).unwrap();
        assert_eq!(revoked_text(&config, &all, 9), "2 tokens are revoked");
        assert_eq!(revoked_text(&config, &all, 10), "token 02020202 is revoked");
        assert_eq!(
            revoked_text(&config, &all, 20),
            "there was no valid token to revoke"
        );
    }

    #[test]
    fn ids_and_whole_tokens_select_tokens() {
        let token = JoinToken::create([1; 16], Vec::new()).unwrap();
        let known = token.hash().unwrap();
        let mut config = Config::default();
        config.apply(&Command::Init {
            cluster: [1; 16],
            name: "c".into(),
        });

        for hash in [known, [0xab; 32]] {
            config.apply(&Command::TokenIssue {
                hash,
                expires_unix: 9,
                uses: None,
            });
        }

        assert_eq!(
            meant(&config, Some(&format!(" {}\n", token.print()))).unwrap(),
            [known]
        );
        assert_eq!(meant(&config, Some("ABABABAB")).unwrap(), [[0xab; 32]]);
        assert_eq!(meant(&config, None).unwrap().len(), 2);
        assert!(meant(&config, Some("abab")).is_err());
    }
}
