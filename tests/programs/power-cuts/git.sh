# A git server repacks a repository after each push. The variant is its `core.fsync`.
# git syncs no directory, so a cut may undo the last pushes.
# needs: git
export GIT_CONFIG_NOSYSTEM=1
commits=500

all_commits() {
    for ((number = 1; number <= commits; number++)); do
        printf 'commit refs/heads/main\ncommitter user <user@example.org> %d +0000\ndata 0\n' $number
        printf 'M 644 inline file\ndata 5\n%04d\n' $number
    done
}

push() { git -C "$side/work" push -q "$PWD/hub" "main~$((commits - $1)):refs/heads/main"; }

prepare() {
    if [ ! -d "$side/work" ]; then
        git init -q --template= -b main --bare "$side/work"
        all_commits | git -C "$side/work" fast-import --quiet
    fi
    rm -rf hub
    git init -q --template= -b main --bare hub
    [ -z "$variant" ] || git -C hub config core.fsync "$variant"
    push 2
}

# A round ends when the loose objects are gone, and only the new pack has their data.
work() {
    for ((next = 3; next <= commits; next++)); do
        push $next
        git -C hub gc -q &
        while compgen -G 'hub/objects/??' >/dev/null; do
            sleep 0.05
        done
        # Another client's push would sync a new file in this directory.
        [ "$variant" != all ] || sync hub/objects
        echo repacked
        wait $!
    done
}

check() {
    git -C hub merge-base --is-ancestor "$(git -C "$side/work" rev-parse "main~$((commits - 2))")" main
    git -C hub fsck --full --no-dangling
}
