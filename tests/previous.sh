#!/bin/sh
# previous.sh COMMIT [deb|dist]: builds a release from the history, and prints the path of its program or of its Debian package. Prints
# nothing without the history. The commit `last` is the last release. PULSAR_PREVIOUS names another directory for these files.
# The program is not optimised, so its speed means nothing. `dist` builds it as for a package, which takes far longer.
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

# This build shares nothing with another, because Cargo would take this checkout's crates for those of the release.
build_dist() {
    (cd "$source" && PULSAR_COMMIT=$(printf %.7s "$commit") cargo build --quiet --locked --profile dist --target-dir target \
        --package pulsar-tools --bin pulsar)
    mv "$source/target/dist/pulsar" "$wanted.new"
    mv "$wanted.new" "$wanted"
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
    if [ "${2:-}" = dist ]; then
        build_dist
    else
        [ -x "$program" ] || build
        [ $# = 1 ] || mv "$(DPKG_DEB_COMPRESSOR_TYPE=none "$source/packaging/debian/build" "$program" "$source/out")" "$wanted"
    fi
fi
echo "$wanted"
