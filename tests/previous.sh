#!/bin/sh
# previous.sh COMMIT [deb]: builds a release from the history, and prints the path of its program or of its Debian package. Prints
# nothing without the history. The commit `last` is the last release. PULSAR_PREVIOUS names another directory for these files.
set -eu
commit=$1
[ "$commit" != last ] || commit=c4d81206e1fd555288e529c2e4135898dc133f0c
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-$PWD/target}
previous=${PULSAR_PREVIOUS:-$target/previous}
program=$previous/pulsar-$commit
wanted=$program${2:+.$2}
mkdir -p "$previous"

build() {
    set -- --quiet --manifest-path "$source/Cargo.toml" --target-dir "$previous" --workspace --bin pulsar
    if [ ! -e "$source/.cargo/checks.toml" ]; then
        cargo build "$@"
        mv "$previous/debug/pulsar" "$program"
        return
    fi

    # A recent release shares the libraries of './ci'. Its own crates get settings that no other build has. Cargo would
    # otherwise take them for those of this checkout.
    for crate in $(sed -n 's/^name = "\(pulsar-.*\)"$/\1/p' "$source/Cargo.lock"); do
        set -- "$@" --config "profile.trial.package.$crate.opt-level=0" --config "profile.trial.package.$crate.codegen-units=3"
    done
    cargo build "$@" --profile trial --config profile.trial.package.redb.opt-level=1 --config "build.build-dir='$target'"
    mv "$previous/trial/pulsar" "$program"
}

# A short test must not wait for the builds of other releases.
if [ $# = 1 ] && [ -x "$program" ]; then
    echo "$program"
    exit
fi

# Only one build runs at a time.
exec 9>"$previous/lock"
flock 9
if [ ! -e "$wanted" ]; then
    git cat-file -e "$commit" 2>/dev/null || exit 0
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive "$commit" | tar -xm -C "$source"
    # The variables of 'cargo test' would rebuild some dependencies.
    unset $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+')
    [ -x "$program" ] || build
    [ $# = 1 ] || mv "$(DPKG_DEB_COMPRESSOR_TYPE=none "$source/packaging/debian/build" "$program" "$source/out")" "$wanted"
fi
echo "$wanted"
