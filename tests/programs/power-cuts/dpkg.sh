# dpkg installs packages into a root of its own. It syncs each file and renames it into place, but syncs only the directories of its database.
# A round ends when a package's `postinst` begins. dpkg has then recorded the package as unpacked.
# needs: dpkg dpkg-deb dpkg-query
build() {
    local tree=$side/package-$1
    mkdir -p "$tree/DEBIAN" "$tree"/opt/"package-$1"/{bin,lib,share}
    for dir in "$tree"/opt/*/*; do
        head -c 10000 /dev/urandom >"$dir/file"
    done
    printf '%s\n' "Package: package-$1" "Version: 1" "Architecture: all" "Maintainer: nobody" "Description: test" >"$tree/DEBIAN/control"
    printf '%s\n' "#!/bin/sh" "echo postinst" "sleep 0.5" >"$tree/DEBIAN/postinst"
    chmod 755 "$tree/DEBIAN" "$tree/DEBIAN/postinst"
    dpkg-deb -Znone --build "$tree" "$side/package.deb" >/dev/null
}

prepare() {
    rm -rf ./*
    mkdir -p var/lib/dpkg/{info,updates}
    touch var/lib/dpkg/status
}

work() {
    for ((round = 1; ; round++)); do
        build $round
        dpkg --root="$PWD" --log=/dev/null --force-script-chrootless --install "$side/package.deb" | grep --line-buffered -x postinst
    done
}

# `dpkg --configure -a` would call each of these packages installed, without a look at its files.
check() {
    local unpacked=0
    dpkg-query --admindir=var/lib/dpkg --show --showformat='${Package} ${db:Status-Status}\n' >"$side/states"
    while read -r package state; do
        [[ $state =~ ^(unpacked|half-configured|installed)$ ]] || continue
        diff -r "$side/$package/opt/$package" "opt/$package"
        unpacked=$((unpacked + 1))
    done <"$side/states"
    expect $((unpacked >= confirmed)) 1
}
