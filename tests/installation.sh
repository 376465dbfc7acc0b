#!/bin/bash
# installation.sh DIRECTORY: tests the files that `packaging/release` has built there for this machine's processor. It builds nothing,
# and needs root or sudo. On Debian and Ubuntu it installs the programs that it calls, except Docker, which an image needs.
#
# Three booted machines install, upgrade and remove each package and the tarball. The tarball alone must also run the manual's trial.
set -euo pipefail
shopt -s nullglob
[ $# = 1 ] && [ -d "$1" ] || { echo "usage: $0 DIRECTORY" >&2; exit 2; }
[ "$(id -u)" = 0 ] || exec sudo "$0" "$@"
tree=$(realpath "$(dirname "$0")/..")
scripts=$tree/tests/harness/tests/clusters/scripts
. "$tree/packaging/need.sh"

cd "$1"
sha256sum --check --quiet SHA256SUMS
cpu=$(uname -m)
files=("$PWD"/pulsarfs_*_"$(dpkg --print-architecture)".deb "$PWD"/pulsar*"$cpu".{rpm,tar.gz,oci.tar})
[ ${#files[@]} -gt 0 ] || { echo "$0: $1 has no files for $cpu" >&2; exit 1; }
# The image comes last, so a missing Docker would show only after all other tests.
[[ ${files[-1]} != *.oci.tar ]] || docker info >/dev/null || { echo "$0: the test of the image needs a running Docker" >&2; exit 1; }
need curl getfattr:attr ip:iproute2 pgrep:procps python3 setfacl:acl /etc/protocols:netbase /usr/lib/systemd/systemd:systemd

# in_empty_directory COMMAND…: the directory stays after a failure, with its logs.
in_empty_directory() {
    local dir
    dir=$(mktemp -d /var/tmp/pulsar-installation.XXXX)
    chmod 755 "$dir"
    env --chdir "$dir" "$@" || { echo "$0: the test has failed in $dir" >&2; exit 1; }
    rm -rf --one-file-system "$dir"
}

try_image() {
    local name
    name=$(docker load --input "$1" | sed -n 's/^Loaded image: //p')
    docker run --rm --network none "$name" --version
}

for file in "${files[@]}"; do
    echo "Testing ${file##*/}"
    case $file in
        *.oci.tar) try_image "$file" ;;
        *.rpm) need rpm ;;&
        *.tar.gz) in_empty_directory "$scripts/manual.sh" "$file" tarball ;;&
        *) in_empty_directory "$scripts/long_packages.sh" "$file" ;;
    esac
done
echo "All ${#files[@]} files have passed."
