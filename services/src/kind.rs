//! The kinds of things that a seat can run. The shared code asks for the kind, and leaves its rules to its product.

use crate::Name;
use crate::groups::catalog::Service;
use crate::spec::{Kind, Spec};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeatKind {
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

impl SeatKind {
    /// The catalog and the keepers' orders store no kind, because the name and the description imply it.
    pub(crate) fn of(name: &Name, spec: &Spec) -> SeatKind {
        match spec.kind() {
            Kind::Service if spec.is_kept() => SeatKind::Kept,
            Kind::Service => SeatKind::Program,
            Kind::Store => SeatKind::Partition,
            Kind::Troupe if name.index() == 0 => SeatKind::Leader,
            Kind::Troupe => SeatKind::Member,
        }
    }
}

impl Service {
    pub(crate) fn kind(&self) -> SeatKind {
        SeatKind::of(&self.name, &self.spec)
    }

    /// Its name in a sentence.
    pub(crate) fn title(&self) -> String {
        let (index, whole) = (self.name.index(), self.name.whole());
        match self.kind() {
            SeatKind::Partition if self.spec.parts() > 1 => format!("partition {index} of store {whole}"),
            SeatKind::Member => format!("member {index} of troupe {whole}"),
            _ => format!("{} {}", self.spec.kind(), self.name),
        }
    }

    /// Whether it runs in its owner's daemon.
    pub(crate) fn is_resident(&self) -> bool {
        matches!(self.kind(), SeatKind::Partition | SeatKind::Leader)
    }

    /// Whether it has a journal, which ends with it.
    pub(crate) fn has_data(&self) -> bool {
        matches!(self.kind(), SeatKind::Kept | SeatKind::Partition | SeatKind::Leader)
    }

    /// Whether a cell runs its program.
    pub(crate) fn has_cell(&self) -> bool {
        matches!(self.kind(), SeatKind::Kept | SeatKind::Member)
    }
}
