#!/bin/sh
# release.sh x86_64|aarch64|cargo: prints the directory with the files that `packaging/release` builds for a processor, or the
# program that `cargo install --git` builds. Both use the last commit, and not the changes since.
#
#   PULSAR_RELEASE  a directory with the files of a release, to test them instead
#   PULSAR_PROFILE  the profile of cargo; by default trial
set -eu
if [ "$1" != cargo ] && [ -n "${PULSAR_RELEASE:-}" ]; then exec realpath "$PULSAR_RELEASE"; fi
cd "$(dirname "$0")/.."
tree=$PWD commit=$(git rev-parse HEAD) profile=${PULSAR_PROFILE:-trial}
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}/release-tests")
export CARGO_TARGET_DIR
mkdir -p "$CARGO_TARGET_DIR"
cd "$CARGO_TARGET_DIR"
exec 9>lock
flock 9
# The variables of 'cargo test' would rebuild some dependencies.
unset $(env | grep -oE '^CARGO_(PKG|MANIFEST)_[A-Z_]+')

if [ "$(cat commit 2>/dev/null)" != "$commit $profile" ]; then
    rm -rf release-files built-* installed install-build
    git init --quiet source
    git -C source fetch --quiet "$tree" HEAD
    git -C source checkout --quiet --force -B main "$commit"
    echo "$commit $profile" >commit
fi
if [ "$1" = cargo ]; then
    # Cargo would take the build of an earlier commit for this one's, so each commit gets a new directory.
    cargo install --quiet --locked --git "file://$PWD/source" --branch main --profile "$profile" --root installed \
        --target-dir install-build pulsar-tools
    echo "$PWD/installed/bin/pulsar"
else
    [ -s "built-$1" ] || DPKG_DEB_COMPRESSOR_TYPE=gzip source/packaging/release --untagged --profile "$profile" "$1" >"built-$1"
    cat "built-$1"
fi
