//! The state of each share, and the problem of one that a running server does not serve.

use super::owner::GONE;
use crate::catalog::Service;
use crate::messages::Serving;
use crate::name::Name;
use crate::spec::{Protocol, Share};
use crate::world::World;
use core::net::IpAddr;
use reports::status::{Problem, ProblemCode, ShareStatus};

/// A share as its clients name it.
pub(crate) fn source(ip: IpAddr, share: &Share) -> String {
    let name = &share.name;
    match (share.protocol, ip) {
        (Protocol::Nfs, IpAddr::V4(_)) => format!("{ip}:/{name}"),
        (Protocol::Nfs, IpAddr::V6(_)) => format!("[{ip}]:/{name}"),
        (Protocol::Smb, _) => format!("//{ip}/{name}"),
    }
}

impl World {
    /// What the server of a service has answered, while it runs.
    fn serving(&self, service: &Service) -> Option<&Serving> {
        let serving = self.live(&service.group)?.progress.serving.as_ref();
        serving.filter(|_| self.is_ready(&service.name))
    }

    /// The fault of a share, once its server has answered for it after the last reload.
    pub(crate) fn verdict(&self, service: &Service, share: &Name) -> Option<Option<String>> {
        let serving = self.serving(service)?;
        let reloaded = self.live(&service.group)?.progress.reloaded(&service.name);
        let fault = serving.faults.get(share);
        fault.filter(|_| serving.reloaded >= reloaded).cloned()
    }

    pub(crate) fn shares_of(&self, service: &Service) -> Vec<ShareStatus> {
        let Some(address) = service.spec.ip.first() else {
            return Vec::new();
        };

        let serving = self.serving(service);
        let status = |share: &Share| {
            let fault = serving.and_then(|serving| serving.faults.get(&share.name));
            let fs = self.config.filesystems.get(&share.directory.fs);
            ShareStatus {
                name: share.name.to_string(),
                protocol: share.protocol,
                address: source(address.ip, share),
                fs: fs.map(|fs| fs.name.clone()),
                path: None,
                clients: share.clients.iter().map(ToString::to_string).collect(),
                read_only: share.read_only,
                allow_root: share.allow_root,
                is_served: fault == Some(&None),
                fault: fault.cloned().flatten(),
            }
        };
        service.spec.shares.iter().map(status).collect()
    }

    /// The service's own problem covers a server that does not run.
    pub(crate) fn unserved_shares(&self, service: &Service) -> Vec<Problem> {
        let server = &service.name;
        let problem = |share: ShareStatus| {
            let name = &share.name;
            let fault = share.fault?;
            let action = if fault == GONE {
                format!("run 'pulsar share remove {name}', and add the share again")
            } else {
                format!(
                    "'pulsar ha logs {server}' shows the server's output; correct the cause, and \
                     run 'pulsar ha reload {server}'"
                )
            };
            let what = format!("share {name} is not served: {fault}");
            let problem = Problem::new(ProblemCode::ShareNotServed, what, action);
            Some(problem.of_service(server).of_item(name))
        };
        let shares = self.shares_of(service).into_iter();
        shares.filter_map(problem).collect()
    }
}
