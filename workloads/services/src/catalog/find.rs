//! Finds the service that a command names, or says what the administrator may have meant.

use super::{Catalog, Service};
use crate::name::Name;
use crate::spec::Kind;
use failure::{Failure, Outcome};

pub(crate) fn find<'a>(catalog: &'a Catalog, name: &Name) -> Outcome<&'a Service> {
    catalog
        .get(name)
        .map_or_else(|| find_as(catalog, name, Kind::Service), Ok)
}

pub(crate) fn find_as<'a>(catalog: &'a Catalog, name: &Name, kind: Kind) -> Outcome<&'a Service> {
    let names = Vec::from_iter(
        catalog
            .wholes()
            .filter(|other| other.spec.kind() == kind)
            .map(|other| other.name.as_str()),
    );
    Err(Failure::new(
        match catalog
            .get(name)
            .map(|service| (service, service.spec.kind()))
        {
            Some((service, own)) if own == kind => return Ok(service),
            Some((_, own)) => format!("{name} is a {own}; see '{} --help'", own.command()),
            None if names.is_empty() => format!(
                "there is no {kind} {name}; '{} add' makes one",
                kind.command()
            ),
            None => format!(
                "there is no {kind} {name}; the {kind}s are: {}",
                names.join(", ")
            ),
        },
    ))
}
