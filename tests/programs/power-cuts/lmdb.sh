# LMDB adds a record in each commit. The check reads all pages with a compacting copy, and compares the records.
# needs: mdb_load mdb_dump mdb_copy
old=200

# records FIRST LAST: prints keys and values.
records() {
    for ((key = $1; key <= $2; key++)); do
        printf '%08d\n%0900d\n' "$key" "$key"
    done
}

prepare() {
    rm -f ./*
    printf 'VERSION=3\nmapsize=67108864\nHEADER=END\nDATA=END\n' | mdb_load .
    records 1 $old | mdb_load -T .
}

work() {
    for ((next = old + 1; ; next++)); do
        records $next $next | mdb_load -T .
        echo committed
        sleep 0.1
    done
}

check() {
    mdb_copy -c . >/dev/null
    mdb_dump -p . | sed -n 's/^ //p' >"$side/found"
    records 1 $((old + confirmed)) | cmp - <(head -n $((2 * (old + confirmed))) "$side/found")
}
