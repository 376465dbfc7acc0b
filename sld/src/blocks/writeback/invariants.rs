//! Checks the invariants of the write-behind, for tests and the simulator.

use super::{Version, VersionId, WriteBack};
use crate::api::WriteClass;
use cluster::MirrorId;
use mirror::WriteGroup;
use std::collections::BTreeMap;

impl WriteBack {
    /// Panics if an invariant is broken.
    pub fn check_invariants(&self) {
        let mut batches: BTreeMap<(MirrorId, u64), usize> = BTreeMap::new();
        let mut bytes = 0;
        let mut unwanted = 0;
        for (id, v) in &self.versions {
            bytes += v.bytes();
            if !v.wanted {
                unwanted += v.bytes();
                assert!(v.ticket.is_none(), "{id:?} submitted but not wanted");
            }

            if v.ticket.is_none() && v.class != WriteClass::FreshData {
                *batches.entry((v.block.mirror, v.level)).or_default() += v.weight();
            }
            if v.class == WriteClass::FreshData {
                assert!(
                    v.deps.is_empty() && v.data_of.is_empty() && v.level == 0,
                    "{id:?}: fresh data after something"
                );
            }

            for run in self
                .runs
                .over(v.block, v.len)
                .filter(|run| run < id)
                .map(|run| &self.versions[&run])
            {
                assert!(
                    run.ticket.is_some() || (v.ticket.is_none() && run.level < v.level),
                    "{v:?} overtakes {run:?}"
                );
            }

            self.check_edges(id, v);
            self.check_data_edges(id, v);
        }

        assert_eq!(
            (bytes, unwanted),
            (self.bytes, self.unwanted_bytes),
            "dirty bytes"
        );

        for (object, o) in &self.objects {
            assert_eq!(
                o.essentials,
                self.essentials(*object).count(),
                "essential versions of {object:?}"
            );
            assert_eq!(
                o.bytes,
                o.all
                    .iter()
                    .map(|id| self.versions[id].bytes())
                    .sum::<usize>(),
                "bytes of {object:?}"
            );
        }

        assert!(
            self.ties.len() <= self.objects.len(),
            "clean objects have ties"
        );
        assert_eq!(batches, self.batches, "sizes of batches");

        for ((m, l), n) in &batches {
            assert!(*n <= WriteGroup::BLOCKS_MAX, "batch {m} {l} of {n} blocks");
        }

        self.check_chains();
    }

    /// Checks the order between a version and those that it comes after.
    fn check_edges(&self, id: &VersionId, v: &Version) {
        for d in &v.deps {
            let w = self
                .versions
                .get(d)
                .expect("an edge to a version that is gone");
            assert!(w.dependents.contains(id));
            assert_eq!(
                self.ties.set_of(v.object),
                self.ties.set_of(w.object),
                "{id:?} after {d:?} of another set"
            );

            let strict = u64::from(w.block.mirror != v.block.mirror);
            assert!(
                v.level >= w.level + strict || w.ticket.is_some() && strict == 0,
                "{id:?} {v:?} after {d:?} {w:?}"
            );
            assert!(!v.wanted || w.wanted, "{id:?} wanted, {d:?} not");

            if v.ticket.is_some() {
                assert!(
                    strict == 0 && w.ticket.is_some_and(|t| Some(t) <= v.ticket),
                    "{id:?} submitted before {d:?}"
                );
            }
        }
    }

    /// Checks the order between a version and the data that it comes after.
    fn check_data_edges(&self, id: &VersionId, v: &Version) {
        for (o, upto) in &v.data_of {
            for (m, set) in self.objects.get(o).map(|o| &o.data).into_iter().flatten() {
                for d in set.range(..=*upto) {
                    let w = &self.versions[d];
                    assert_eq!(
                        self.ties.set_of(v.object),
                        self.ties.set_of(*o),
                        "{id:?} after data of another set"
                    );
                    assert!(
                        v.level >= w.level + u64::from(*m != v.block.mirror),
                        "{id:?} {v:?} after data {d:?} {w:?}"
                    );
                    assert!(!v.wanted || w.wanted);
                    assert!(v.ticket.is_none() || w.ticket.is_some_and(|t| Some(t) <= v.ticket));
                }
            }
        }
    }

    /// Checks the order among the versions of each block.
    fn check_chains(&self) {
        let mut chained = 0;
        for (block, chain) in &self.chains {
            chained += chain.len();
            for (a, b) in chain.iter().zip(chain.iter().skip(1)) {
                let va = &self.versions[a];
                let vb = &self.versions[b];
                assert!(a < b && va.block == *block && vb.block == *block);
                assert!(
                    va.ticket.is_some() || (vb.ticket.is_none() && va.level < vb.level),
                    "{block}: {va:?} before {vb:?}"
                );
                assert!(!vb.wanted || va.wanted);
            }
        }

        assert_eq!(chained + self.runs.count(), self.versions.len());
    }
}
