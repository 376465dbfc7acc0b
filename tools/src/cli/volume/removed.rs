//! The commands for the volumes that Docker or Kubernetes has removed.

use super::or_dash;
use crate::cli::consent::Consent;
use crate::cli::leave::confirm_deletion;
use crate::show::table_with;
use crate::show::tables::Narrow;
use clap::Args;
use failure::{Outcome, bail};
use reports::size::{duration, human};
use serde::Serialize;
use std::time::Duration;
use volumes::{Age, Name, Removed, Volumes};

/// The digits of an id that the commands show and accept.
const ID_DIGITS: usize = 8;

#[derive(Debug, Args)]
pub(in crate::cli) struct WhichRemoved {
    /// Name of the removed volume, NAMESPACE/CLAIM, or its ID in 'pulsar volume list'
    #[arg(value_name = "VOLUME")]
    text: String,
}

impl WhichRemoved {
    fn find(&self, volumes: &Volumes) -> Outcome<Removed> {
        let text = &self.text;
        let found = all_named(volumes, text)?;
        match &found[..] {
            [one] => Ok(one.clone()),
            [] => bail!(
                "'pulsar volume list' has no removed volume {text:?}. If a snapshot has it, use \
                 'pulsar volume restore'"
            ),
            // The newest is often the empty one that has taken the place of the lost one.
            _ => bail!(
                "several removed volumes were {text:?}; see 'pulsar volume list', and name one of {}",
                Vec::from_iter(found.iter().map(short_id)).join(", ")
            ),
        }
    }
}

/// The removed volumes with this name or claim, or else the one with this id.
fn all_named(volumes: &Volumes, text: &str) -> Outcome<Vec<Removed>> {
    let mut by_name = Vec::new();
    let mut by_id = Vec::new();
    for removed in all(volumes)? {
        let is_named = text.parse().as_ref() == Ok(&removed.name);
        if is_named || text.contains('/') && volumes.spec_of_removed(&removed)?.owner == text {
            by_name.push(removed);
        } else if short_id(&removed) == text {
            by_id.push(removed);
        }
    }
    Ok(if by_name.is_empty() { by_id } else { by_name })
}

/// A removed volume also has the changes after its last snapshot. A restore must work even if this
/// fails.
pub(super) fn suggest_undelete(volumes: &Volumes, text: &str) {
    let named = all_named(volumes, text).unwrap_or_default();
    let mut aged = all_with_ages(volumes).unwrap_or_default();
    aged.retain(|(removed, _)| named.contains(removed));
    for (removed, age) in aged {
        tell!(
            "note: {text} was removed {} ago; 'pulsar volume undelete {}' brings back its last \
             state. If its name is taken by then, add '--as NAME'",
            duration(age.shown.as_secs()),
            short_id(&removed)
        );
    }
}

fn short_id(removed: &Removed) -> &str {
    &removed.id[..ID_DIGITS]
}

fn all(volumes: &Volumes) -> Outcome<Vec<Removed>> {
    let mut all = Vec::new();
    for fs in volumes.filesystems()? {
        all.extend(volumes.removed(&fs)?);
    }
    Ok(all)
}

fn all_with_ages(volumes: &Volumes) -> Outcome<Vec<(Removed, Age)>> {
    let mut all = Vec::new();
    for fs in volumes.filesystems()? {
        // The default file system exists only from the first volume on.
        if !volumes.removed(&fs)?.is_empty() {
            all.extend(volumes.removed_with_ages(&fs)?);
        }
    }
    Ok(all)
}

/// A removed volume in `pulsar volume list`.
#[derive(Serialize)]
pub(super) struct ListedRemoved {
    name: String,
    fs: String,
    id: String,
    owner: String,
    used_bytes: Option<u64>,
    age_s: u64,
    expires_in_s: u64,
}

pub(super) fn listed(volumes: &Volumes) -> Outcome<Vec<ListedRemoved>> {
    let retention = volumes.retention()?;
    let mut lines = Vec::new();
    for (removed, age) in all_with_ages(volumes)? {
        lines.push(ListedRemoved {
            name: removed.name.to_string(),
            fs: removed.name.fs().into(),
            id: short_id(&removed).into(),
            owner: volumes.spec_of_removed(&removed)?.owner,
            used_bytes: volumes.bytes_of_removed(&removed)?,
            age_s: age.shown.as_secs(),
            expires_in_s: retention.saturating_sub(age.proven).as_secs(),
        });
    }
    Ok(lines)
}

pub(super) fn show(lines: &[ListedRemoved]) {
    if lines.is_empty() {
        return;
    }
    let row = |line: &ListedRemoved| {
        vec![
            line.id.clone(),
            line.name.clone(),
            or_dash(line.owner.escape_debug().to_string()),
            or_dash(line.used_bytes.map(human).unwrap_or_default()),
            format!("{} ago", duration(line.age_s)),
            duration(line.expires_in_s),
        ]
    };
    say!("\n'pulsar volume undelete' brings these removed volumes back:");
    table_with(
        Narrow {
            name: 1,
            ..Narrow::DEFAULT
        },
        &["ID", "NAME", "FOR", "USED", "REMOVED", "EXPIRES IN"],
        lines.iter().map(row),
    );
}

pub(super) fn undelete(
    volumes: &Volumes,
    which: &WhichRemoved,
    new_name: Option<&str>,
) -> Outcome<()> {
    let removed = which.find(volumes)?;
    let name = Name::new(removed.name.fs(), new_name.unwrap_or(removed.name.name()))?;
    volumes.undelete(&removed, &name)?;
    say_it_is_back(volumes, &name)
}

pub(super) fn say_it_is_back(volumes: &Volumes, name: &Name) -> Outcome<()> {
    say!("the volume {name} is back");
    let spec = match volumes.spec(name) {
        // Another command has removed it again.
        Err(error) if error.kind == volumes::Kind::NotFound => return Ok(()),
        spec => spec?,
    };
    if spec.kubernetes.is_some() {
        say_verbatim!("Next:  pulsar kubernetes export --volume {name} | kubectl apply -f -");
        say!(
            "Then create the claim {:?}. If it has a new volume, delete it first",
            spec.owner
        );
    }
    Ok(())
}

pub(super) fn purge(volumes: &Volumes, which: &WhichRemoved, yes: bool) -> Outcome<()> {
    let removed = which.find(volumes)?;
    if !yes {
        confirm_deletion("the removed volume", &removed.name.to_string())?;
    }
    volumes.purge(&removed)?;
    volumes.tidy(removed.name.fs())?;
    say!("deleted the removed volume {}", removed.name);
    Ok(())
}

pub(super) fn parse_retention(text: &str) -> Result<Duration, String> {
    // systemd reads this unit as months, and Pulsar's other times read it as minutes.
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err("'M' can mean months or minutes; write 30d or 30min".into());
    }

    if humantime::parse_duration(text) == Ok(Duration::ZERO) {
        return Ok(Duration::ZERO);
    }
    crate::cli::token::time(text)
}

pub(super) fn retention(volumes: &Volumes, new: Option<Duration>, yes: bool) -> Outcome<()> {
    if let Some(new) = new {
        let mut losses = Vec::new();
        for (removed, age) in all_with_ages(volumes)? {
            if age.shown >= new {
                let age = duration(age.shown.as_secs());
                losses.push(format!(
                    "This deletes the volume {}, removed {age} ago.",
                    removed.name
                ));
            }
        }
        Consent { yes }.obtain(&losses)?;
        volumes.set_retention(new)?;
    }

    match volumes.retention()?.as_secs() {
        0 => say!("Docker and Kubernetes delete their volumes at once"),
        seconds => say!(
            "a volume that Docker or Kubernetes removes can come back for {}",
            duration(seconds)
        ),
    }
    Ok(())
}
