#!/bin/sh
# Stores Raft logs that a release has applied, with its results: `logs.sh COMMIT [COUNT]` creates COMMIT.logs here. Run it once per
# release.
set -eu
here=$(dirname "$(realpath "$0")")
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
git -C "$here/../.." archive "$1" | tar -x -C "$source"
# Raft lay in the crate `cluster` up to 661ac2e.
for folder in base/consensus consensus cluster; do
    [ ! -d "$source/$folder" ] || break
done
crate=${folder##*/}
cd "$source/$folder"
mkdir -p examples
sed "s/consensus::/$crate::/" "$here/logs.rs" >examples/logs.rs
cargo add --quiet --dev serde_json
cargo run --quiet --example logs "${2:-8}" >"$here/$1.logs"
