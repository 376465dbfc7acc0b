# A server syncs its log. logrotate moves the log to another directory, and compresses it there.
# needs: logrotate gzip
lines=2000

log_round() {
    seq $(($1 * lines + 1)) $((($1 + 1) * lines)) >>logs/log
    sync logs/log
}

prepare() {
    rm -rf ./*
    mkdir -m 755 logs old
    printf '%s\n' "$PWD/logs/log {" "rotate -1" compress create "olddir $PWD/old" "}" >"$side/settings"
    chmod 644 "$side/settings"
    log_round 0
}

work() {
    for ((round = 1; ; round++)); do
        logrotate --force --state state "$side/settings"
        log_round $round
        echo logged
        sleep 0.2
    done
}

check() {
    # A cut can leave half of a compressed file beside its original.
    for file in logs/* old/*; do
        gzip -cdf "$file" || true
        echo
    done | sort -u >"$side/found"
    expect "$(seq $(((confirmed + 1) * lines)) | sort | comm -23 - "$side/found" | wc -l) lines lost" "0 lines lost"
}
