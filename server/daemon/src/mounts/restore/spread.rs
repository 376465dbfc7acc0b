//! Decides whether the kernel may pass the replacement of a dead mount on to other places.
//!
//! It would give each place the flags of the new mount, and remove the mounts that cover it. That
//! is right only where the place shows a plain copy of the dead mount. A sandbox has others.

use super::binds::Namespace;
use linux::mounts::Mounted;
use std::collections::BTreeSet;
use std::path::Path;

/// Whether a replacement of `dead` would reach a place that shows less. `nested` is the result of
/// [`super::binds::nested`].
pub(in crate::mounts) fn gives_more(
    dead: &Mounted,
    namespaces: &[Namespace],
    nested: &BTreeSet<u32>,
) -> bool {
    let all = Vec::from_iter(namespaces.iter().flat_map(|namespace| &namespace.mounts));
    let is_plain_copy = |mount: &Mounted| {
        (mount.device, &mount.root, &mount.flags) == (dead.device, &dead.root, &dead.flags)
            && !nested.contains(&mount.ids.0)
            && children(mount, &all).next().is_none()
    };

    // A replacement puts mounts on the dead one, and also on its parent.
    let peers = receivers(dead, &all);
    if peers
        .iter()
        .any(|peer| peer.root == dead.root && !is_plain_copy(peer))
    {
        return true;
    }

    let Some(parent) = all.iter().find(|mount| mount.ids.0 == dead.ids.1) else {
        return false;
    };
    let below = dead.dir.strip_prefix(&parent.dir).unwrap_or(Path::new(""));
    let place = parent.root.join(below);
    receivers(parent, &all).into_iter().any(|other| {
        place.strip_prefix(&other.root).is_ok_and(|below| {
            let dir = other.dir.join(below);
            !children(other, &all).any(|child| child.dir == dir && is_plain_copy(child))
        })
    })
}

fn children<'a>(parent: &'a Mounted, all: &'a [&Mounted]) -> impl Iterator<Item = &'a Mounted> {
    let is_child = |mount: &&Mounted| mount.ids.1 == parent.ids.0 && mount.ids != parent.ids;
    all.iter().copied().filter(is_child)
}

/// The other mounts to which the kernel passes on what happens in one.
fn receivers<'a>(origin: &Mounted, all: &[&'a Mounted]) -> Vec<&'a Mounted> {
    let mut groups = Vec::from_iter(origin.shared);
    let mut seen = BTreeSet::from([origin.ids.0]);
    let mut found = Vec::new();
    while let Some(group) = groups.pop() {
        for mount in all {
            if [mount.shared, mount.master].contains(&Some(group)) && seen.insert(mount.ids.0) {
                groups.extend(mount.shared.filter(|own| *own != group));
                found.push(*mount);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_copies_may_follow() {
        let gives_more_to = |sandbox: &[&str], nested: &[u32]| {
            let host = ["1 0 8:1 / / rw shared:1", "2 1 0:9 / /mnt rw shared:2"];
            let lines = host
                .iter()
                .chain(&["3 0 8:1 / / rw shared:3 master:1"])
                .chain(sandbox);
            let parse = |line| Mounted::parse(format!("{line} - t d rw").as_bytes()).unwrap();
            let mounts = Vec::from_iter(lines.map(parse));
            let dead = mounts[1].clone();
            let namespace = Namespace {
                pid: 1,
                name: "mnt".into(),
                mounts,
            };
            gives_more(&dead, &[namespace], &nested.iter().copied().collect())
        };

        let copy = "4 3 0:9 / /mnt rw master:2";
        assert!(!gives_more_to(&[copy], &[]));
        assert!(
            gives_more_to(&[copy], &[4]),
            "the kernel has dropped a cover"
        );
        for sandbox in [
            &[][..],
            &["4 3 0:9 / /mnt ro master:2"],
            &["4 3 0:5 /inaccessible /mnt ro"],
            &[copy, "5 4 0:5 /inaccessible /mnt/secret ro"],
            &[copy, "5 3 0:9 / /srv ro master:2"],
            &[copy, "5 0 8:1 / / rw master:3"],
        ] {
            assert!(gives_more_to(sandbox, &[]), "{sandbox:?}");
        }
    }
}
