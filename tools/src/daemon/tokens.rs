//! Join tokens: making, listing and revoking them.

use super::node::propose;
use super::service::Service;
use crate::control::TokenStatus;
use crate::failure::{Failure, Outcome};
use crate::status::hex;
use cluster::config::{Command, Config};
use cluster::shell::clock::unix_seconds;
use cluster::shell::identity::Token;
use std::time::Duration;

/// How many bytes of a token's hash form the id by which people name it.
const ID_BYTES: usize = 4;

fn id(hash: &[u8; 32]) -> String {
    hex(&hash[..ID_BYTES])
}

/// The selected tokens: one by its id or by the whole token, or all.
fn meant(config: &Config, token: Option<&str>) -> Outcome<Vec<[u8; 32]>> {
    let Some(text) = token.map(str::trim) else { return Ok(config.tokens.keys().copied().collect()) };
    let whole = Token::parse(text).and_then(|token| token.hash()).ok();
    let is_meant = |hash: &&[u8; 32]| whole.map_or_else(|| id(hash).eq_ignore_ascii_case(text), |whole| **hash == whole);
    let found: Vec<[u8; 32]> = config.tokens.keys().filter(is_meant).copied().collect();
    if found.is_empty() {
        return Err(Failure::new("there is no such token; 'pulsar token list' shows the valid ones"));
    }
    Ok(found)
}

impl Service {
    pub(super) async fn token_make(&self, valid: Duration, uses: Option<u32>) -> Outcome<String> {
        if uses == Some(0) || valid.is_zero() {
            return Err(Failure::new("a token must be valid for at least one machine and one second"));
        }
        (self.tokens)(valid, uses).await
    }

    pub(super) async fn token_list(&self) -> Outcome<Vec<TokenStatus>> {
        self.node.until_member().await?;
        let (config, now) = (self.node.config(), unix_seconds());
        let status = |hash, valid_s, uses| TokenStatus { id: id(hash), valid_s, uses };
        let usable = config.tokens.iter().filter(|(_, token)| token.expires_unix > now && token.uses != Some(0));
        Ok(usable.map(|(hash, token)| status(hash, token.expires_unix - now, token.uses)).collect())
    }

    pub(super) async fn token_revoke(&self, token: Option<&str>) -> Outcome<String> {
        self.node.until_member().await?;
        let hashes = meant(&self.node.config(), token)?;
        for hash in &hashes {
            propose(&**self.node.cluster(), Command::TokenRemove { hash: *hash }).await?;
        }
        Ok(match &hashes[..] {
            [only] => format!("token {} is revoked", id(only)),
            all => format!("{} tokens are revoked", all.len()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_named_as_printed() {
        let token = Token::create([1; 16], Vec::new()).unwrap();
        let known = token.hash().unwrap();
        let mut config = Config::default();
        config.apply(&Command::Init { cluster: [1; 16], name: "c".into() });
        for hash in [known, [0xab; 32]] {
            config.apply(&Command::TokenIssue { hash, expires_unix: 9, uses: None });
        }
        assert_eq!(meant(&config, Some(&format!(" {}\n", token.print()))).unwrap(), [known]);
        assert_eq!(meant(&config, Some("ABABABAB")).unwrap(), [[0xab; 32]]);
        assert_eq!(meant(&config, None).unwrap().len(), 2);
        assert!(meant(&config, Some("abab")).is_err());
    }
}
