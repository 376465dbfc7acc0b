//! Keeps the term of a service from falling when it changes its resource group.
//!
//! Each group counts its own terms. A service adds its *lead* to that count, so outside systems can
//! refuse its old owners.

use super::catalog::Catalog;
use super::handover::Mark;
use super::world::Record;
use crate::store::Store;
use crate::{Name, Services};
use failure::Outcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of removed services whose terms the catalog remembers.
const PAST_MAX: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Terms {
    leads: BTreeMap<Name, u32>,
    /// The last term of each service that has left its resource group, the newest entry last.
    past: Vec<(Name, u32)>,
}

impl Terms {
    pub(crate) fn lead(&self, name: &Name) -> u32 {
        self.leads.get(name).copied().unwrap_or(0)
    }

    fn leave(&mut self, name: &Name, group: &Record) {
        let last = group
            .term
            .0
            .saturating_add(self.leads.remove(name).unwrap_or(0));
        self.past.push((name.clone(), last));
    }

    fn join(&mut self, name: &Name, group: &Record) {
        let last = self
            .past
            .extract_if(.., |(other, _)| other == name)
            .map(|(_, last)| last)
            .max();
        let first = if group.mark == Mark::Released {
            group.term.next()
        } else {
            group.term
        };
        let lead = last.map_or(0, |last| last.saturating_add(1).saturating_sub(first.0));
        if lead > 0 {
            self.leads.insert(name.clone(), lead);
        }
    }
}

impl Services {
    /// Sets the leads in `next`. The services that leave their resource groups must have ended.
    pub(super) async fn carry_terms(&self, before: &Catalog, next: &mut Catalog) -> Outcome<()> {
        let store = Store::open(&self.node).await?;
        let mut terms = next.terms.clone();
        let leave: fn(&mut Terms, &Name, &Record) = Terms::leave;
        for (own, other, step) in [(before, &*next, leave), (&*next, before, Terms::join)] {
            for service in own
                .services
                .iter()
                .filter(|service| service.spec.kind() == crate::spec::Kind::Service)
            {
                if other
                    .get(&service.name)
                    .is_none_or(|same| same.group != service.group)
                {
                    step(
                        &mut terms,
                        &service.name,
                        &store
                            .get(&Record::key(&service.group))
                            .await?
                            .unwrap_or_default(),
                    );
                }
            }
        }

        terms
            .past
            .drain(..terms.past.len().saturating_sub(PAST_MAX));
        next.terms = terms;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::catalog::Term;

    #[test]
    fn terms_rise_across_groups() {
        let mut terms = Terms::default();
        let name = "b".parse().unwrap();
        let group = |term, mark| {
            let mut record = Record::default();
            record.term = Term(term);
            record.mark = mark;
            record
        };
        let mut lead_after = |old, new| {
            terms.leave(&name, &group(old, Mark::Held));
            terms.join(&name, &new);
            terms.lead(&name)
        };

        assert_eq!(1 + lead_after(4, group(0, Mark::Released)), 5);
        assert_eq!(
            2 + lead_after(3, group(2, Mark::Held)),
            8,
            "it joins a term that has begun"
        );
        assert_eq!(lead_after(2, group(8, Mark::Released)), 0);
    }
}
