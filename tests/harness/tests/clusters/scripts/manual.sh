#!/bin/bash
# Follows the manual on this machine. Usage: manual.sh PULSAR examples|tasks|commands, or manual.sh TARBALL tarball, as root in an
# empty directory
set -euo pipefail
. "$(dirname "$0")/examples.sh"
pulsar=$(realpath "$1")

# readme.sh has the commands of real machines, and `./ci` is running already.
run() {
    [ "$1" = '$' ] && [ "$2" != ./ci ] || return $ELSEWHERE
    # A reader takes a moment before asking, in which the cluster notices a fault.
    [[ $2 != *' status' ]] || sleep 2
    bash -ec "$2"
}

examples() {
    # This directory then looks like an unpacked tarball.
    ln -s "$pulsar" pulsar
    install "$SOURCE/packaging/tarball-dev" dev
    trial
}

# The first argument is a real tarball here, and the machine may have no Rust.
tarball() {
    tar -xzf "$pulsar" --strip-components 1
    PATH=/usr/sbin:/usr/bin:/sbin:/bin
    trial
}

trial() {
    trap '[ ! -e pulsar-dev ] || ./dev down >/dev/null' EXIT
    unset SUDO_UID SUDO_GID
    follow README.md
    hints
    follow docs/start/try-it.md
}

# The hints repeat the way in which the user has started the program.
hints() {
    check '$' './dev up' '  echo hello > pulsar-dev/n1/hello; cat pulsar-dev/n2/hello' '  ./dev status' '  ./dev down'
    check '$' 'SUDO_UID=0 ./pulsar dev up' '  sudo ./pulsar dev status'
    mkdir other
    check '$' 'cd other; ../dev up --dir ../pulsar-dev' '  ../dev --dir …/pulsar-dev… status'
    check '$' 'cd other; ! ../dev status 2>&1' "…make one with '../dev up'…"
}

# The guides show the sizes and times of another cluster, so the comparison ignores numbers and the widths of columns.
blur() { sed -E '/^n1# /b; s/[0-9][0-9.]*( [KMGT]?i?B)?/N/g; s/ +/ /g; s/ $//'; }

# Runs the console sessions of the guides whose tasks need only one node's shell. Their /mnt is ./mnt here.
tasks() {
    local page
    trap 'umount mnt || true; "$pulsar" dev down >/dev/null' EXIT
    "$pulsar" dev up >/dev/null
    mkdir bin mnt
    ln -s "$pulsar" bin/pulsar
    ln -s "$pulsar" bin/mkfs.pulsarfs
    export PATH=$PWD/bin:$PATH PULSAR_CONFIG=$PWD/pulsar-dev/state/n1/pulsar.toml LC_ALL=C
    pulsar mkfs data
    pulsar mount data mnt
    mkdir -p mnt/projects/x mnt/home/anna/thesis mnt/apps/wiki
    pulsar quota set mnt/home
    pulsar quota set mnt/projects
    echo draft >mnt/home/anna/thesis/draft.tex
    # The accounts 'games' and 'news' play anna and bob, because a test must not create users.
    mkdir -p mnt/team/video mnt/team/letters
    head -c 200K /dev/urandom | install -o games /dev/stdin mnt/team/video/holiday
    head -c 100K /dev/urandom | install -o news /dev/stdin mnt/team/letters/offer
    echo welcome >mnt/team/README

    run() {
        local command=${2//\/mnt/$PWD/mnt}
        # A share needs a network, which the tests of the shares have.
        [[ $command != 'pulsar share '* ]] || return $ELSEWHERE
        # A schedule takes its first snapshot in the background, and the page lists that one first.
        [[ $command != *'snapshot create'* ]] || timeout 60 sh -c 'until ls mnt/.snapshots | grep -q .; do sleep 0.1; done'
        bash -ec "${command//alice/nobody}" 2>&1 | sed "s|$PWD/mnt|/mnt|g; s/nobody/alice/; s/^games /anna /; s/^news /bob /" | blur
    }
    for page in file-server space snapshots; do
        sed -n '/^```console/,/^```$/p' "$SOURCE/docs/operate/$page.md" | blur >$page.md
        SOURCE=. follow $page.md
    done
}

# Each command in the guides must exist, with its options. `--help` after them ends the program before it acts.
commands() {
    local command status=0
    cd "$SOURCE"
    while read -r command; do
        PULSAR_CONFIG=/dev/null xargs "$pulsar" <<<"${command#pulsar} --help" >/dev/null || { echo "in: $command" >&2; status=1; }
        echo "ran: $command"
    done < <(grep -rhoP --include='*.md' --exclude=commands.md '(^|`|^\w*[#$] )\Kpulsar (?!dev)[a-z][^`#|>;&\\]*' README.md docs |
        sed -E 's/ -- .*//; s/ +$//; s/\bDISK\b/d1/; s/alice/root/; s/--timings$/& normal/' | sort -u)
    return $status
}

"$2"
