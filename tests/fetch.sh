#!/bin/bash
# Gets what only some tests need from Debian's archive, into a directory of its own: `fetch.sh criu|redis-tests DIR`. It installs
# nothing, and uses the mirror that this machine has.
#
#   criu         DIR/bin/criu, with its libraries. The versions before 4.2.1 fail on recent kernels, so it comes from a newer suite
#   redis-tests  DIR/redis-tests, the test suite of Redis 7.0
set -euo pipefail
[ $# = 2 ] || { echo "usage: $0 criu|redis-tests DIR" >&2; exit 2; }
dir=$(realpath -m "$2") work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sort -u | head -n 1)

# from TYPE SUITE ARGUMENT...: runs apt-get on one suite, as if no package were installed.
from() {
    mkdir -p "$work/lists/partial" "$work/archives/partial" "$dir"
    touch "$work/status"
    echo "$1 [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $2 main" >"$work/sources.list"
    printf '%s;\n' "Dir::Etc::sourcelist \"$work/sources.list\"" 'Dir::Etc::sourceparts "-"' "Dir::State \"$work\"" \
        "Dir::State::status \"$work/status\"" "Dir::Cache \"$work\"" 'Acquire::Languages "none"' 'APT::Sandbox::User "root"' >"$work/apt.conf"
    (cd "$work" && apt-get -qq -c apt.conf update && apt-get -qq -y -c apt.conf --download-only "${@:3}") >/dev/null
}

case $1 in
    criu)
        from deb forky install --no-install-recommends criu
        mkdir -p "$dir/bin" "$dir/criu"
        find "$work/archives" -name '*.deb' -exec dpkg-deb -x {} "$dir/criu" \;
        libraries=$dir/criu/usr/lib/$(uname -m)-linux-gnu
        printf '#!/bin/sh\nexec %q --library-path %q %q "$@"\n' "$(find "$libraries" -name 'ld-linux*.so.?' | head -n 1)" \
            "$libraries" "$dir/criu/usr/sbin/criu" >"$dir/bin/criu"
        chmod +x "$dir/bin/criu" ;;
    redis-tests)
        from deb-src bookworm source redis
        dpkg-source --no-check -x "$work"/redis_*.dsc "$work/redis" >/dev/null
        mkdir -p "$dir/redis-tests"
        cp -r "$work/redis/tests" "$dir/redis-tests" ;;
    *) echo "$0: $1 is unknown" >&2; exit 2 ;;
esac
