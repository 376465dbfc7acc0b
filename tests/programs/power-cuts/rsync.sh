# `rsync --remove-source-files` moves a tree back and forth. The variant is a further option.
# After each run, the script syncs a note in the emptied tree.
# needs: rsync
prepare() {
    rm -rf ./*
    for dir in "$side"/tree/{1..3}; do
        mkdir -p "$dir"
        for bytes in 100 10000 200000; do
            head -c $bytes /dev/urandom >"$dir/$bytes"
        done
    done
    cp -r "$side/tree" here
}

move() {
    rsync -a --remove-source-files --exclude 'note.*' ${variant:+"--$variant"} "$1/" "$2"
    sync "$(mktemp "$1/1/note.XXXXXX")"
    echo moved
    sleep 0.3
}

work() {
    while true; do
        move here there
        move there here
    done
}

check() {
    for file in "$side"/tree/*/*; do
        name=${file#"$side/tree/"}
        cmp -s "$file" "here/$name" || cmp "$file" "there/$name"
    done
}
