//! `pulsar volume restore` for a volume that only a snapshot still has.

use super::{Which, of_claim, only_volume, removed, resolve};
use crate::cli::consent::Consent;
use crate::cli::restore::{SourceHold, require_unused};
use failure::{Outcome, bail};
use reports::size::human;
use volumes::{Handle, Name, Volumes};

pub(super) struct Gone {
    name: Name,
    snapshot: String,
    /// The volume that its claim has now.
    successor: Option<Name>,
}

impl Gone {
    /// Returns `None` if the snapshot's volume still exists.
    pub(super) fn find(volumes: &Volumes, which: &Which, snapshot: &str) -> Outcome<Option<Gone>> {
        let text = &which.text;
        if text.contains('@') {
            return Ok(None);
        }
        let Handle::Past(name, snapshot) = resolve(volumes, &format!("{text}@{snapshot}"))? else {
            return Ok(None);
        };
        if volumes.exists(&Handle::Volume(name.clone()))? {
            return Ok(None);
        }

        let mut successor = None;
        if text.contains('/') {
            let present = of_claim(volumes, text)?;
            if !present.is_empty() {
                successor = Some(only_volume(text, &present)?);
            }
        }
        Ok(Some(Gone {
            name,
            snapshot,
            successor,
        }))
    }

    pub(super) fn restore(
        self,
        place: &super::DaemonChoice,
        volumes: &Volumes,
        no_save: bool,
        yes: bool,
        force: bool,
    ) -> Outcome<()> {
        let Gone {
            name,
            snapshot,
            successor,
        } = self;
        // A new volume replaces nothing, so it needs no guard.
        let is_forced = force || successor.is_none();
        let _hold = SourceHold::take(place, name.fs(), &snapshot, is_forced)?;
        let Some(successor) = successor else {
            if !volumes.recreate(&name, &snapshot)? {
                bail!("a volume {name} exists, and stays as it is; see 'pulsar volume list'");
            }
            return removed::say_it_is_back(volumes, &name);
        };

        super::refuse_before_asking(volumes, &successor)?;
        let past = Handle::Past(name, snapshot);
        let listed = super::listed(volumes, successor.fs())?;
        let line = listed
            .iter()
            .find(|line| line.name == successor.to_string());
        let used = line
            .and_then(|line| line.used_bytes)
            .map_or_else(|| "files".into(), human);
        let present = if no_save {
            "The present is lost."
        } else {
            "Another volume keeps the present."
        };
        let change =
            format!("The claim has the new volume {successor}. {past} replaces its {used}.");
        Consent { yes }.obtain(&[change, present.into()])?;

        super::require_unmounted(place, &successor)?;
        if !force {
            let dir = volumes.path(&Handle::Volume(successor.clone()))?;
            require_unused(place, successor.fs(), &dir)?;
        }
        let saved = volumes.refill(&successor, &past)?;
        say!("the volume {successor} has the files of {past}");
        if no_save {
            volumes.remove(&saved)?;
            volumes.tidy(saved.fs())?;
        } else {
            say!("the volume {saved} keeps its former files, until you remove it");
        }
        Ok(())
    }
}
