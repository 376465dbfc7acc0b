//! The rules that keep two resource groups off one node: a service of either names one of the other
//! in `apart`.

use super::Catalog;
use crate::name::Name;
use crate::spec::{Kind, Mistake};

impl Catalog {
    /// Each resource group that has such a rule, with the group that it names.
    pub(crate) fn pairs_apart(&self) -> impl Iterator<Item = (&Name, &Name)> {
        self.services.iter().flat_map(|own| {
            own.spec
                .care
                .apart
                .iter()
                .filter_map(|name| Some((&own.group, &self.get(name)?.group)))
        })
    }

    /// The resource groups that must not share a node with this one.
    pub(crate) fn apart_from<'a>(&'a self, group: &'a Name) -> impl Iterator<Item = &'a Name> {
        self.pairs_apart()
            .flat_map(|(a, b)| [(a, b), (b, a)])
            .filter(move |(own, _)| *own == group)
            .map(|(_, other)| other)
    }

    pub(super) fn check_apart(&self) -> Result<(), (Name, Mistake)> {
        for (own, name) in self
            .services
            .iter()
            .flat_map(|own| own.spec.care.apart.iter().map(move |name| (own, name)))
        {
            let why = match self.get(name) {
                None => format!("it must keep apart from service {name}, which would not exist"),
                Some(other) if other.spec.kind() != Kind::Service => {
                    format!("{} has no single node", other.title())
                }
                Some(other) if other.group == own.group => {
                    format!("it cannot keep apart from {name}, which is in its group")
                }
                Some(_) => continue,
            };
            return Err((own.name.clone(), Mistake::new("apart", why)));
        }
        Ok(())
    }
}
