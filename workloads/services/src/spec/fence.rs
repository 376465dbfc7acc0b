//! Decides which descriptions Pulsar can fence. The fence is a control group, so it holds only a
//! server that stays in there.
//!
//! Invariant: a service that an earlier version has accepted is neither refused nor failed, until
//! its program changes, or its description says `unfenced = false`. Such a version ignores or drops
//! the key `fence`, and so only returns a service to its own rules.

use super::{Fence, Kind, Spec};

/// Ends each refusal.
pub(crate) const WAIVER: &str = "--unfenced accepts that it may run beside its successor";
/// The reason in the status of a service that runs with this option.
pub(crate) const UNFENCED: &str =
    "runs unfenced, so after a fault it may change files and answer clients beside its successor";

/// Whether a command line starts a container outside its own control group. Docker's daemon does
/// that without any trace here.
pub(crate) fn starts_container(line: &str) -> bool {
    let words = Vec::from_iter(
        line.split([' ', '='])
            .filter_map(|word| word.rsplit('/').next()),
    );
    let runs = |program| {
        words
            .iter()
            .skip_while(|word| **word != program)
            .any(|word| ["run", "start", "up"].contains(word))
    };
    let stays = words
        .windows(2)
        .any(|pair| matches!(pair, ["--cgroups", "split" | "disabled"]));
    runs("docker") || runs("docker-compose") || runs("podman") && !stays
}

/// Says in a sentence that the program with this name starts such a container, if it does.
pub(crate) fn container_fault(name: &str, line: &str) -> Option<String> {
    let advice = "use 'podman run --cgroups=split'";
    starts_container(line)
        .then(|| format!("{name} starts a container outside its control group; {advice}"))
}

pub(crate) fn command_fault(spec: &Spec) -> Option<String> {
    container_fault("its command", &spec.command.join(" "))
}

/// The fence of a description that replaces `known`.
pub(crate) fn fence_for(spec: &Spec, known: Option<&Spec>) -> Fence {
    let same = known.filter(|known| (&known.command, &known.unit) == (&spec.command, &spec.unit));
    match (spec.fence, same.map(|known| known.fence)) {
        (Fence::Waived, _) => Fence::Waived,
        (Fence::Unchecked, Some(Fence::Unchecked)) => Fence::Unchecked,
        _ if spec.kind() != Kind::Service || !spec.has_program() => Fence::Unchecked,
        _ => Fence::Checked,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_outside_the_group_are_seen() {
        assert!(
            [
                "podman run image",
                "sh -c exec /bin/docker run image",
                "docker compose up"
            ]
            .into_iter()
            .all(starts_container)
        );
        assert!(
            ![
                "podman run --cgroups=split image",
                "cargo run",
                "/opt/docker/app start"
            ]
            .into_iter()
            .any(starts_container)
        );
    }

    #[test]
    fn only_a_new_program_is_checked() {
        let unit = |name: &str, fence| Spec {
            unit: Some(name.into()),
            fence,
            ..Spec::default()
        };
        let after = |known: Option<Spec>| fence_for(&unit("a", Fence::Unchecked), known.as_ref());
        assert_eq!(
            [after(None), after(Some(unit("a", Fence::Unchecked)))],
            [Fence::Checked, Fence::Unchecked]
        );

        for known in [
            unit("b", Fence::Unchecked),
            unit("a", Fence::Checked),
            unit("a", Fence::Waived),
        ] {
            assert_eq!(after(Some(known)), Fence::Checked);
        }
    }
}
