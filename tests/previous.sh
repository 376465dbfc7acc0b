#!/bin/sh
# previous.sh COMMIT [deb]: builds a release from the history, and prints the path of its program or of its Debian package. Prints
# nothing without the history. PULSAR_PREVIOUS names another directory for these files.
set -eu
commit=$1
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
previous=${PULSAR_PREVIOUS:-$target/previous}
program=$previous/pulsar-$commit
wanted=$program${2:+.$2}
mkdir -p "$previous"
# All releases share one build directory.
exec 9>"$previous/lock"
flock 9
if [ ! -e "$wanted" ]; then
    git cat-file -e "$commit" 2>/dev/null || exit 0
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -xm -C "$source"
    # The variables of 'cargo test' would rebuild some dependencies.
    unset $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+')
    if [ ! -x "$program" ]; then
        cargo build --quiet --manifest-path "$source/Cargo.toml" --target-dir "$previous" --workspace --bin pulsar
        mv "$previous/debug/pulsar" "$program"
    fi
    [ $# = 1 ] || mv "$(DPKG_DEB_COMPRESSOR_TYPE=none "$source/packaging/debian/build" "$program" "$source/out")" "$wanted"
fi
echo "$wanted"
