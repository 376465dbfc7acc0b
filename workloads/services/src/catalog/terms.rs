//! What the catalog remembers of the terms of its services.
//!
//! Each group counts its own terms. A service adds its *lead* to that count, so outside systems can
//! refuse its old owners.

use crate::name::Name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Terms {
    pub leads: BTreeMap<Name, u32>,
    /// The last term of each service that has left its resource group, the newest entry last.
    pub past: Vec<(Name, u32)>,
}

impl Terms {
    pub(crate) fn lead(&self, name: &Name) -> u32 {
        self.leads.get(name).copied().unwrap_or(0)
    }
}
