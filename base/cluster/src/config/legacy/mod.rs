//! All that only the logs and the snapshots of releases before [`Level::FLOOR`] need.
//!
//! The rest of the state machine describes the floor and the levels above it. A command at a lower
//! level passes `refusals`, takes today's effect, and then `effects` turns that into the effect of
//! its level. `commands` has those that no member proposes any more.
//!
//! Invariant: the effect of a command never changes. `tests/formats/*.logs` and `tests::effects`
//! pin it.
//!
//! Excludes: when an older cluster rises to the floor (`node`).

mod commands;
mod effects;
mod levels;
mod planner;
mod refusals;
mod replaced_disks;
mod reverts;
pub(super) mod stored;

pub(super) use levels::rise_to;
pub(super) use reverts::unrecorded_revert;

use super::{Applied, Command, Config, Level};

/// Applies an old command, or any command at an old level. Returns `None` for all others, and `Err`
/// for a refusal. Nothing has changed in both cases.
pub(super) fn apply(config: &mut Config, command: &Command) -> Option<Result<Applied, Applied>> {
    if !commands::is_old(command) && config.level >= Level::FLOOR {
        return None;
    }

    let before = config.clone();
    let result = replay(config, &before, command);
    if result.is_err() {
        *config = before;
    }
    Some(result)
}

/// The caller must discard the configuration after an error.
fn replay(config: &mut Config, before: &Config, command: &Command) -> Result<Applied, Applied> {
    // Only `Init` works without a cluster.
    if config.cluster == [0; 16] {
        return config.try_apply(command);
    }

    refusals::admit(config, command)?;
    let applied = if commands::is_old(command) {
        commands::apply(config, command)?
    } else {
        effects::apply(config, before, command)?
    };
    effects::forget_later_records(config);
    Ok(applied)
}

#[cfg(test)]
mod tests;
