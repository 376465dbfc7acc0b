#!/bin/sh
# previous.sh COMMIT: builds a release from the history, and prints the path of its program. Prints nothing without the history.
set -eu
commit=$1
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
program=$target/previous/pulsar-$commit
mkdir -p "$target/previous"
# All releases share one build directory.
exec 9>"$target/previous/lock"
flock 9
if [ ! -x "$program" ]; then
    git cat-file -e "$commit" 2>/dev/null || exit 0
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -x -C "$source"
    # The variables of 'cargo test' would rebuild some dependencies.
    unset $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+')
    cargo build --quiet --manifest-path "$source/Cargo.toml" --target-dir "$target/previous" --workspace --bin pulsar
    mv "$target/previous/debug/pulsar" "$program"
fi
echo "$program"
