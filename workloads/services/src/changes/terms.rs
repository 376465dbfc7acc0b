//! Keeps the term of a service from falling when it changes its resource group: the service gets a
//! new [`Terms::lead`].

use crate::base::Services;
use crate::catalog::Catalog;
use crate::catalog::terms::Terms;
use crate::handover::Mark;
use crate::name::Name;
use crate::store::Store;
use crate::world::Record;
use failure::Outcome;

/// The number of removed services whose terms the catalog remembers.
const PAST_MAX: usize = 1024;

impl Terms {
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
    use crate::catalog::Term;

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
