//! The kinds of things that a resource group can run. The shared code asks for the kind, and leaves
//! its rules to its product.

use super::{Catalog, Service};
use crate::name::Name;
use crate::spec::{Kind, Spec, StoreSpec, TroupeSpec};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupKind {
    /// A command, a unit or bare addresses.
    Program,
    /// A command that continues from its checkpoints.
    Kept,
    /// A partition of a store.
    Partition,
    /// The leader of a troupe.
    Leader,
    /// A member of a troupe.
    Member,
}

impl GroupKind {
    /// The catalog and the supervisors' orders store no kind, because the name and the description
    /// imply it.
    pub(crate) fn of(name: &Name, spec: &Spec) -> GroupKind {
        match spec.kind() {
            Kind::Service if spec.is_kept() => GroupKind::Kept,
            Kind::Service => GroupKind::Program,
            Kind::Store => GroupKind::Partition,
            Kind::Troupe if name.index() == 0 => GroupKind::Leader,
            Kind::Troupe => GroupKind::Member,
        }
    }
}

impl Service {
    pub(crate) fn kind(&self) -> GroupKind {
        GroupKind::of(&self.name, &self.spec)
    }

    /// Its name in a sentence.
    pub(crate) fn title(&self) -> String {
        let index = self.name.index();
        let whole = self.name.whole();
        match self.kind() {
            GroupKind::Partition if self.spec.parts() > 1 => {
                format!("partition {index} of store {whole}")
            }
            GroupKind::Member => format!("member {index} of troupe {whole}"),
            _ => format!("{} {}", self.spec.kind(), self.name),
        }
    }

    /// Whether it runs in its owner's daemon.
    pub(crate) fn is_builtin(&self) -> bool {
        matches!(self.kind(), GroupKind::Partition | GroupKind::Leader)
    }

    /// Whether it has a journal, which ends with it.
    pub(crate) fn has_data(&self) -> bool {
        matches!(
            self.kind(),
            GroupKind::Kept | GroupKind::Partition | GroupKind::Leader
        )
    }

    /// Whether a shim runs its program.
    pub(crate) fn has_shim(&self) -> bool {
        matches!(self.kind(), GroupKind::Kept | GroupKind::Member)
    }

    /// The memory that the keys of a partition may take in its owner's daemon.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.spec
            .store
            .as_ref()
            .map_or(0, StoreSpec::partition_bytes)
    }

    /// The description of its troupe, if it is a member.
    pub(crate) fn as_member(&self) -> Option<&TroupeSpec> {
        self.spec
            .troupe
            .as_ref()
            .filter(|_| self.kind() == GroupKind::Member)
    }

    /// The key of the label in which its node must differ from those of the other members.
    pub(crate) fn spread(&self) -> Option<&String> {
        self.as_member()?.spread.as_ref()
    }
}

impl Catalog {
    /// A troupe can work without one member for a while. So a member may yield its node although no
    /// other node is free.
    pub(crate) fn is_member(&self, group: &Name) -> bool {
        self.get(group).and_then(Service::as_member).is_some()
    }
}
