//! Changes the setting `listen` in the settings file, and keeps all other text.

use super::Settings;
use super::text::{EDITING, edit};
use failure::{Context, Outcome};
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::Path;
use toml::Spanned;

#[derive(Deserialize)]
struct Place {
    listen: Spanned<String>,
}

/// Sets the address on which a node's next daemon listens.
pub fn set_listen(file: &Path, address: SocketAddr) -> Outcome<()> {
    let _editing = EDITING.lock();
    let wanted = Settings {
        listen: address.to_string(),
        ..Settings::load(file)?
    };
    edit(file, &wanted, |text| with_address(text, address))
        .context(|| format!("cannot set 'listen' in {}", file.display()))
}

fn with_address(text: &str, address: SocketAddr) -> Option<String> {
    let old = toml::from_str::<Place>(text).ok()?.listen.span();
    let before = text.get(..old.start)?;
    let after = text.get(old.end..)?;
    Some(format!("{before}\"{address}\"{after}"))
}
