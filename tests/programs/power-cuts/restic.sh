# restic makes a backup, forgets the earlier ones, and prunes. Each backup keeps half of the last one's new files, so each prune repacks.
# needs: restic
export RESTIC_REPOSITORY=repository RESTIC_PASSWORD=test

run() { restic --quiet --no-cache "$@"; }

back_up() {
    head -c 20000 /dev/urandom >"$side/files/changing"
    head -c 20000 /dev/urandom >"$(mktemp -p "$side/files")"
    run backup "$side/files"
}

prepare() {
    [ ! -d repository ] || return 0
    mkdir -p "$side/files"
    seq 20000 >"$side/files/old"
    run init
    back_up
}

work() {
    while true; do
        back_up >&2
        run forget --keep-last 1 --prune --max-unused 0 >&2
        echo pruned
    done
}

check() {
    rm -f repository/locks/*
    run check --read-data
    run --no-lock dump latest "$side/files/old" | cmp - "$side/files/old"
}
