//! Reports the processes that may be a second server in a service's directories.
//!
//! Pulsar cannot prove that such a process belongs to the service, so it neither kills the process
//! nor delays the service.
//!
//! Excludes: which processes count (`shell/writers`).

use crate::catalog::Service;
use crate::world::World;
use reports::status::{Problem, ProblemCode, node_name};

impl World {
    pub(crate) fn outside_writer(&self, service: &Service) -> Option<Problem> {
        if self.catalog.maintained.contains(&service.group) {
            return None;
        }

        let name = &service.name;
        let (node, process) = self.offers.iter().find_map(|(node, offer)| {
            let process = offer.means.survey.outside_writers.get(name)?;
            Some((node_name(&self.config, *node), process))
        })?;
        let what = format!(
            "{process} on node {node} writes in the directory of service {name}, and would survive \
             its stop or move"
        );
        let action = "if that is a second server, end it with SIGKILL, and check the files; \
                      otherwise let it finish, or give it a unit of its own";
        Some(
            Problem::new(ProblemCode::ServiceOutsideWriter, what, action).of_service(&service.name),
        )
    }
}
