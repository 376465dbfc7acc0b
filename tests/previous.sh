#!/bin/sh
# Builds the previous release from the history, and prints the path of its program. Prints nothing without the history.
set -eu
commit=03c99a0aa330d55d6d9697f8bae0876fdf88233c # v0.1.0
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
program=$target/previous/pulsar-$commit
if [ ! -x "$program" ]; then
    git cat-file -e "$commit" 2>/dev/null || exit 0
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -x -C "$source"
    # The unit tests have already built the dependencies for this profile. The variables of 'cargo test' would rebuild some.
    unset $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+')
    cargo build --quiet --manifest-path "$source/Cargo.toml" --target-dir "$target" --workspace --bin pulsar
    mkdir -p "$target/previous"
    mv "$target/debug/pulsar" "$program"
fi
echo "$program"
