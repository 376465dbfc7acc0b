# What the builders of all formats share. Each one sets `packaging` to this directory first.
set -eu
umask 022
tree=$(dirname "$packaging")
target=$(realpath -m "${CARGO_TARGET_DIR:-$tree/target}")
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(date +%s)}"
SUMMARY='coherent, mirrored POSIX cluster file system'
DESCRIPTION='With Pulsar, several Linux machines pool their disks and mount the same tree.
Every block has copies on different machines, so any one of them may fail.'

fail() {
    echo "$0: $1" >&2
    exit 1
}

# require PROGRAM PACKAGE
require() { command -v "$1" >/dev/null || fail "$1 is missing; run 'apt install $2'"; }

source_version() { sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"$/\1/p' "$tree/Cargo.toml"; }

# Sets `commit`, its time, and its `tags`. In a source archive, `git archive` has written them into the file `origin`.
# The current directory must be the top of the source.
identify_source() {
    if [ -e .git ]; then
        require git git
        commit=$(git rev-parse HEAD) SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) tags=$(git tag --points-at HEAD | xargs)
        return
    fi

    commit=$(sed -n 's/^commit \([0-9a-f]*\)$/\1/p' "$packaging/origin")
    if [ -n "$commit" ]; then
        SOURCE_DATE_EPOCH=$(sed -n 's/^time //p' "$packaging/origin") tags=$(sed -n 's/^tag //p' "$packaging/origin")
    else
        commit=unknown SOURCE_DATE_EPOCH=$(date -r Cargo.toml +%s) tags=
    fi
}

# Sets the names of a processor: `cpu` as in Linux, `architecture` as in Debian and in images, and `triple` as in Rust. `cross` is
# the prefix of its compiler and its binutils, and is empty for this machine's own processor.
choose_cpu() {
    case $1 in
    x86_64 | amd64) cpu=x86_64 architecture=amd64 ;;
    aarch64 | arm64) cpu=aarch64 architecture=arm64 ;;
    *) fail "Pulsar has no packages for the processor '$1'; choose x86_64 or arm64" ;;
    esac
    triple=$cpu-unknown-linux-gnu cross=$cpu-linux-gnu-
    [ $cpu != "$(uname -m)" ] || cross=
}

# Runs the program. That of another processor runs in an emulator.
run() {
    if [ -z "$cross" ]; then "$program" "$@"; else "qemu-$cpu" -L "/usr/$cpu-linux-gnu" "$program" "$@"; fi
}

# begin PROGRAM DIRECTORY: sets `program`, its `version` and `linking`, the directory `out` for the result, and the empty
# directory `work`.
begin() {
    require readelf binutils
    [ -f "$1" ] && [ -x "$1" ] && header=$(LC_ALL=C readelf --file-header --program-headers "$1" 2>/dev/null) ||
        fail "'$1' is not a program; usage: $0 PROGRAM [DIRECTORY]"
    choose_cpu "$(echo "$header" | sed -n 's/^ *Machine: *//; T; s/.*X86-64/x86_64/; s/AArch64/aarch64/; p')"
    case $header in *INTERP*) linking=dynamic ;; *) linking=static ;; esac
    [ -z "$cross" ] || require "qemu-$cpu" qemu-user
    [ -z "$cross" ] || require "${cross}strip" "binutils-$(echo $cpu | tr _ -)-linux-gnu"
    program=$(realpath "$1")
    version=$(run --version | sed -n 's/^pulsar \([^ ]*\).*/\1/p')
    [ -n "$version" ] || fail "$1 is not Pulsar"
    # With a tilde, 1.0.0-rc.1 ranks below 1.0.0.
    package_version=$(echo "$version" | tr - '~')
    mkdir -p "$2"
    out=$(realpath "$2")
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
}

add_program() { "${cross}strip" --remove-section=.comment -o "$1" "$program"; }
add_licenses() { "$packaging/licenses" "$1" $cpu $linking; }

# The user's pages, without those for contributors. The files keep their places, so that their links work.
add_manual() {
    install -m 644 -D -t "$1" "$tree"/README.md "$tree"/CHANGELOG.md "$tree"/SECURITY.md "$tree"/LICENSE-*
    install -m 644 -D -t "$1/packaging" "$packaging/pulsar-alerts.yml"
    install -m 644 -D -t "$1/docs" "$tree"/docs/*.md
    for folder in start operate workloads reference images; do
        install -m 644 -D -t "$1/docs/$folder" "$tree/docs/$folder"/*
    done
    for page in "$1"/*.md "$1"/docs/*.md "$1"/docs/*/*.md; do unlink_sources "$1" "$page"; done
}

# unlink_sources ROOT PAGE: a package has no source code, so each link to the code becomes the name of its file.
unlink_sources() {
    for link in $(grep -o ']([^):# ]*[)#]' "$2" | tr -d ']()#' | sort -u); do
        [ ! -e "${2%/*}/$link" ] || continue
        source_path=$(realpath -ms --relative-to="$1" "${2%/*}/$link")
        sed -Ezi "s|\[([^][]*)\]\($link(#[^)]*)?\)|\1 (\`$source_path\` in the source)|g" "$2"
    done
}

# Writes the files of a package below a directory. The program has the list.
add_installation() {
    run install --package --root "$1" >/dev/null
    add_program "$1/usr/sbin/pulsar"
    gzip -9n "$1"/usr/share/man/man8/*
    add_manual "$1/usr/share/doc/pulsarfs"
}

# archive DIRECTORY NAME…: prints an archive that shows nothing of this machine.
archive() { tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" --directory "$@"; }
