//! Joins the services to this daemon: the machine that runs them, the administrator's consent, and
//! the guards of their file system.
//!
//! Invariant: the consent comes from the settings file alone. A request only tells the daemon to
//! read that file again.

use super::Commands;
use crate::control::Request;
use crate::mounts::Mounts;
use crate::mounts::table::MountOptions;
use crate::settings::Settings;
use failure::{Failure, Outcome};
use node::Node;
use reports::answer::FsSetting;
use services::shell::{Linux, Site, Supervisors};
use services::{is_internal, is_reserved};
use std::net::IpAddr;
use std::sync::Arc;

/// This machine, as the services see it.
pub(crate) fn machine(
    node: &Node,
    mounts: &Arc<Mounts>,
    settings: &Settings,
    address: IpAddr,
    is_unit: bool,
) -> Arc<Linux> {
    let logs =
        std::path::absolute(&settings.state_dir).unwrap_or_else(|_| settings.state_dir.clone());
    let site = Site {
        node: settings.name.clone(),
        address,
        supervisors: Supervisors::beside(&settings.control),
        logs,
        is_unit,
    };
    let mounts = Arc::downgrade(mounts);
    let list = Box::new(move || {
        mounts
            .upgrade()
            .map(|mounts| mounts.writable())
            .unwrap_or_default()
    });
    let control = std::path::absolute(&settings.control).unwrap_or(settings.control.clone());
    let machine = Linux::new(site, control.display().to_string(), node, list);
    machine.allow(settings.allow.clone());
    Arc::new(machine)
}

impl Commands {
    /// Reads the setting `allow` again.
    pub(crate) fn renew_consent(&self) -> Outcome<()> {
        self.machine.allow(Settings::load(&self.config)?.allow);
        self.services.follow_consent();
        Ok(())
    }

    /// Refuses a request that would let others write the state of the services, or would destroy
    /// it. Whoever can write there can start programs on all nodes.
    pub(crate) async fn guard_services(&self, request: &Request) -> Outcome<()> {
        let is_writable = |options: &[String]| {
            !MountOptions::parse(options, true).is_ok_and(|options| options.parsed.is_read_only())
        };
        let read_only = |fs: &str| match is_reserved(fs) {
            true => Err(Failure::new(format!(
                "only the daemons write to {fs}; mount it with '-o ro'"
            ))),
            false => Ok(()),
        };
        let reserved = |name| {
            Err(Failure::new(format!(
                "the name {name} belongs to the state of the services; choose another one"
            )))
        };

        match request {
            Request::Mount { fs, options, .. } if is_writable(options) => read_only(fs),
            Request::Remount { dir, options } if is_writable(options) => {
                for mount in self.mounts.list() {
                    if dir.as_path() == &*mount.dir {
                        read_only(&mount.fs)?;
                    }
                }
                Ok(())
            }
            Request::Mkfs(order) | Request::MkfsWithSpread(order, _)
                if is_internal(&order.name) =>
            {
                reserved(&order.name)
            }
            Request::FsSet {
                setting: FsSetting::Name(new),
                ..
            } if is_internal(new) => reserved(new),
            Request::FsSet {
                fs,
                setting: FsSetting::Name(_),
                ..
            } => {
                self.services.require_unshared(fs).await?;
                self.services.require_unused(fs, true).await
            }
            Request::FsSet {
                fs,
                setting: FsSetting::PortableInodes,
                ..
            } => self.services.require_unshared(fs).await,
            Request::FsDelete { fs, .. } => {
                self.services.require_unshared(fs).await?;
                self.services.require_unused(fs, false).await
            }
            _ => Ok(()),
        }
    }
}
