# The mail fetcher fdm moves mail from a spool file into a maildir. It syncs each message, links it into `new`, and then truncates the spool.
# It syncs no directory. After each run, a mail server appends the next message to the spool, and syncs that.
# needs: fdm setpriv
user=65534

deliver() {
    printf '%s\n' "From server Thu Jan  1 00:00:00 1970" "Subject: $1" "" text "" >>spool
    sync spool
}

prepare() {
    rm -rf ./*
    mkdir -p maildir/{tmp,new,cur}
    printf '%s\n' "set lock-file \"$PWD/lock\"" "account \"spool\" mbox \"$PWD/spool\"" \
        "match all action maildir \"$PWD/maildir\"" >settings
    deliver 0
    chmod -R go= .
    chown -R $user:$user .
}

work() {
    for ((round = 1; ; round++)); do
        # As root, fdm would deliver in the name of a user of its own.
        setpriv --reuid=$user --regid=$user --clear-groups fdm -q -f settings fetch
        deliver $round
        echo delivered
        sleep 0.3
    done
}

check() {
    find spool maildir/new -type f -exec sed -n 's/^Subject: //p' {} + | sort -u >"$side/found"
    expect "$(seq 0 "$confirmed" | sort | comm -23 - "$side/found" | wc -l) messages lost" "0 messages lost"
}
