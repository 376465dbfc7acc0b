# Functions for the scripts 'ci' and 'dev'.

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# need NAME[:PACKAGE]…: installs the Debian package of each program or file that is absent.
need() {
    # apt can remove one of them to install another, such as a qemu-utils from the backports.
    install_absent "$@"
    install_absent "$@"
}

# need_server FILE:PACKAGE UNIT…: like `need`, and stops the units that a new package has started. The tests run their own servers.
need_server() {
    [ ! -e "${1%:*}" ] || return 0
    need "$1"
    [ ! -d /run/systemd/system ] || as_root systemctl disable --quiet --now "${@:2}"
}

install_absent() {
    local one packages=()
    for one; do
        PATH=$PATH:/usr/sbin:/sbin command -v "${one%:*}" >/dev/null || compgen -G "${one%:*}" | grep -q ^/ || packages+=("${one#*:}")
    done
    [ ${#packages[@]} -gt 0 ] || return 0
    echo "Installing ${packages[*]}"
    # The packages that these recommend are large, and some start services.
    as_root env DEBIAN_FRONTEND=noninteractive sh -c 'apt-get update -qq && apt-get install -y -qq --no-install-recommends "$@"' - \
        "${packages[@]}" >/dev/null && return
    echo "Cannot install ${packages[*]}. Install these packages, or their equivalents on your system, and try again." >&2
    exit 1
}
