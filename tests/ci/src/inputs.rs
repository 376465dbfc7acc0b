//! Says which files can change the result of a check, so that `ci long` repeats no other check.
//!
//! Invariant: Cargo says which crates a crate links. The lists here cover only other files.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) const SIMULATOR: &str = "tests/sim";
/// These decide how each crate is compiled.
const BUILD: [&str; 5] = [
    ".cargo",
    "Cargo.lock",
    "Cargo.toml",
    "tests/ci/compile.sh",
    "tests/ci/rust-version",
];
/// The unit tests of these crates read files outside the crates that they link.
const READING_CRATES: [&str; 5] = [
    "base/consensus",
    "server/daemon",
    "tools",
    "tests/ci",
    "tests/contract",
];
/// The names of the cluster tests that follow or package the manual contain one of these.
const MANUAL_READERS: [&str; 6] = [
    "manual::",
    "install::",
    "terminal::",
    "package",
    "guest",
    "mailbox",
];
/// No other cluster test depends on these, or on a page of Markdown.
const BESIDE_CLUSTERS: [&str; 7] = [
    ".github",
    "docs",
    "tests/ci/budget.txt",
    "tests/ci/long.txt",
    "tests/ci/tests",
    "tests/fuzz",
    SIMULATOR,
];

/// A set of files of the checkout.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Inputs {
    All,
    /// The product, the harness and their scripts.
    Clusters,
    /// The crate in this folder, and those that its tests link.
    Crate(PathBuf),
}

impl Inputs {
    pub(crate) fn of_unit_test(folder: &Path) -> Inputs {
        if is_within(folder, READING_CRATES) {
            Inputs::All
        } else {
            Inputs::Crate(folder.into())
        }
    }

    pub(crate) fn of_cluster_test(name: &str) -> Inputs {
        if MANUAL_READERS.iter().any(|part| name.contains(part)) {
            Inputs::All
        } else {
            Inputs::Clusters
        }
    }
}

fn is_within(path: &Path, places: impl IntoIterator<Item: AsRef<Path>>) -> bool {
    places.into_iter().any(|place| path.starts_with(place))
}

fn concerns_clusters(file: &Path) -> bool {
    let is_page = file.extension().is_some_and(|end| end == "md");
    !is_page && !is_within(file, BESIDE_CLUSTERS)
}

struct Dependency {
    folder: PathBuf,
    is_for_tests: bool,
}

/// The dependencies between Pulsar's crates, by their folders.
pub(crate) struct Workspace(BTreeMap<PathBuf, Vec<Dependency>>);

impl Workspace {
    pub(crate) fn read(root: &Path) -> io::Result<Workspace> {
        let output = Command::new("cargo")
            .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
            .current_dir(root)
            .output()?;
        let metadata = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Workspace::parse(&metadata).ok_or_else(|| {
            let errors = String::from_utf8_lossy(&output.stderr);
            io::Error::other(format!("'cargo metadata' lists no crates: {errors}"))
        })
    }

    fn parse(metadata: &Value) -> Option<Workspace> {
        let root = metadata["workspace_root"].as_str()?;
        let inside = |path: &Value| {
            Some(
                Path::new(path.as_str()?)
                    .strip_prefix(root)
                    .ok()?
                    .to_owned(),
            )
        };

        let mut crates = BTreeMap::new();
        for package in metadata["packages"].as_array()? {
            let mut own = Vec::new();
            for dependency in package["dependencies"].as_array()? {
                if let Some(folder) = inside(&dependency["path"]) {
                    let is_for_tests = dependency["kind"] == "dev";
                    own.push(Dependency {
                        folder,
                        is_for_tests,
                    });
                }
            }
            let manifest = inside(&package["manifest_path"])?;
            crates.insert(manifest.parent()?.to_owned(), own);
        }
        Some(Workspace(crates))
    }

    fn linked<'a>(&'a self, tested: &'a Path) -> BTreeSet<&'a Path> {
        let mut found = BTreeSet::from([tested]);
        let mut unread = vec![tested];
        while let Some(user) = unread.pop() {
            for dependency in &self.0[user] {
                let is_linked = user == tested || !dependency.is_for_tests;
                if is_linked && found.insert(&dependency.folder) {
                    unread.push(&dependency.folder);
                }
            }
        }
        found
    }

    /// Hashes each set of inputs. `files` has a hash of each file of the checkout.
    pub(crate) fn digests(&self, files: &BTreeMap<PathBuf, String>) -> BTreeMap<Inputs, u64> {
        let digest = |is_input: &dyn Fn(&Path) -> bool| {
            let mut hasher = DefaultHasher::new();
            for file in files.iter().filter(|(path, _)| is_input(path)) {
                file.hash(&mut hasher);
            }
            hasher.finish()
        };

        let mut digests = BTreeMap::from([
            (Inputs::All, digest(&|_| true)),
            (Inputs::Clusters, digest(&concerns_clusters)),
        ]);
        for folder in self.0.keys() {
            let linked = self.linked(folder);
            let is_input = |file: &Path| is_within(file, BUILD) || is_within(file, &linked);
            digests.insert(Inputs::Crate(folder.clone()), digest(&is_input));
        }
        digests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_repeats_only_its_users() {
        let workspace = Workspace::read(Path::new(env!("CARGO_MANIFEST_DIR"))).unwrap();
        let checks = [
            ("sld", Inputs::of_unit_test(Path::new("sld"))),
            ("fs", Inputs::of_unit_test(Path::new("fs"))),
            ("sim", Inputs::Crate(SIMULATOR.into())),
            ("cluster", Inputs::of_cluster_test("failures::kills::one")),
            ("manual", Inputs::of_cluster_test("admin::manual::one")),
        ];

        for (file, expected) in [
            ("Cargo.lock", "sld fs sim cluster manual"),
            ("base/cluster/src/lib.rs", "sld fs sim cluster manual"),
            ("base/network/src/lib.rs", "sim cluster manual"),
            ("fs/src/lib.rs", "fs sim cluster manual"),
            ("server/fuse/src/lib.rs", "cluster manual"),
            ("tests/contract/next/keys.txt", "fs cluster manual"),
            ("tests/sim/src/lib.rs", "sim manual"),
            ("tests/programs/git.sh", "cluster manual"),
            ("docs/reference/problems.md", "manual"),
            ("README.md", "manual"),
        ] {
            let digests = |hash: &str| workspace.digests(&[(file.into(), hash.into())].into());
            let [before, after] = ["old", "new"].map(digests);
            let repeated = checks
                .iter()
                .filter(|(_, inputs)| before[inputs] != after[inputs]);
            let names = Vec::from_iter(repeated.map(|(name, _)| *name));
            assert_eq!(names.join(" "), expected, "{file}");
        }
    }
}
