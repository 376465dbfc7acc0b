//! Finds mistakes in a node's setup that do not stop its daemon. The daemon reports them as events
//! when it starts.

use crate::monitoring::hooks;
use crate::settings::Settings;
use consensus::shell::state;
use reports::size::human;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Describes each mistake, with its remedy.
pub fn find(config: &Path, settings: &Settings) -> Vec<String> {
    let mut found = settings.warnings();
    if let Some(node) = state::identity(&settings.state_dir)
        .ok()
        .filter(|node| node.name != settings.name)
    {
        found.push(format!(
            "name = {:?} has no effect, and this node remains {}; to rename a node, remove it and \
             let it join again",
            settings.name, node.name
        ));
    }

    if let Some(why) = crate::units::obstacle()
        && !settings.restart_units.is_empty()
    {
        found.push(format!(
            "restart_units has no effect, because {why}; restart barred programs \
                     yourself, and delete the setting"
        ));
    }

    let memory = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |machine| machine.ram_total());
    if let Some(cache) = settings.cache_mib
        && u64::from(cache) << 20 > memory
    {
        let memory = human(memory);
        found.push(format!(
            "cache_mib = {cache} exceeds this machine's memory of {memory}; lower it in {}",
            config.display()
        ));
    }

    let damaged = settings.state_dir.join(state::DAMAGED_STORE);
    if damaged.exists() {
        found.push(format!(
            "this node has replaced its damaged raft.redb; check its disk and memory, then delete \
             {}",
            damaged.display()
        ));
    }

    found.extend(unsafe_permissions(config, settings));

    if !settings.allow.is_empty() && crate::volumes::Driver::of(settings).owns_machine {
        found.extend(automounts(linux::fstab::read().unwrap_or_default()));
    }

    found.extend(hooks::programs(&hooks::directory(config)).refusals);
    found
}

/// Finds the files of the daemon that other users own, or can read or change.
fn unsafe_permissions(config: &Path, settings: &Settings) -> Vec<String> {
    let key = settings.state_dir.join("identity");
    let disks = settings
        .disks
        .iter()
        .map(|disk| (disk.path.as_path(), 0o006, "o-rw"));
    let files = [
        (config, 0o022, "go-w"),
        (&settings.state_dir, 0o022, "go-w"),
        (&key, 0o066, "go-rw"),
    ];

    let mut found = Vec::new();
    for (path, forbidden, change) in files.into_iter().chain(disks) {
        let Ok(file) = path.metadata() else { continue };
        if file.uid() != 0 && file.uid() != nix::unistd::geteuid().as_raw() {
            found.push(format!(
                "user {} owns {}; run 'chown root' on it",
                file.uid(),
                path.display()
            ));
        }

        if file.mode() & forbidden != 0 {
            found.push(format!(
                "other users have access to {}; run 'chmod {change}' on it",
                path.display()
            ));
        }
    }

    found
}

/// A service runs only where its file system is mounted already, so it never triggers an automount.
fn automounts(fstab: Vec<linux::fstab::Line>) -> impl Iterator<Item = String> {
    let lines = fstab.into_iter();
    lines
        .filter(|line| line.has("x-systemd.automount"))
        .map(|line| {
            format!(
                "after a boot, no service can use {:?} until another program does; remove \
             x-systemd.automount from /etc/fstab",
                line.dir
            )
        })
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_automount_gets_a_warning() {
        let fstab = "data /a pulsarfs _netdev,x-systemd.automount 0 0\n\
                     #data /b pulsarfs x-systemd.automount\n\n\
                     data /c pulsarfs _netdev\nhost:/ /d nfs x-systemd.automount";
        let warnings = Vec::from_iter(super::automounts(linux::fstab::parse(fstab.as_bytes())));
        assert!(matches!(&warnings[..], [one] if one.contains("/a")));
    }
}
