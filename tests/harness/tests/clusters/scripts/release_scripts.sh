#!/bin/bash
# Runs packaging/release and packaging/publish in a tiny project. Doubles replace the compiler, the packers and gh, and record their
# calls. Usage: release_scripts.sh kinds|archives|publication, in an empty directory
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
source=$(realpath "$(dirname "$0")/../../../../..")
export TOP=$PWD
cpu=$(uname -m)

# double PATH SCRIPT
double() { printf '#!/bin/sh\n%s\n' "$2" | install /dev/stdin "$1"; }

# packer SCRIPT NAME: the double makes a file with the name that the real packer would choose.
packer() {
    double "project/packaging/$1" "packaging=\$TOP/project/packaging; . \$packaging/common.sh; choose_cpu \$(cat \$TOP/cpu)
        echo \"$2\" >\"\$2/$2\"; echo \"\$2/$2\""
}

# The scripts find only the programs in bin, so they lack git, dpkg-dev and rpm until a test adds them.
make_project() {
    mkdir bin project
    for program in awk cat cp date dirname env grep ls mkdir mktemp mv realpath rm sed sha256sum tr uname wc xargs echo; do
        ln -s "$(type -P $program)" bin
    done
    double bin/cargo 'echo "$PULSAR_COMMIT $SOURCE_DATE_EPOCH ${*##* -- }" >>$TOP/builds
        case $* in *aarch64*) echo aarch64 ;; *x86_64*) echo x86_64 ;; *) uname -m ;; esac >$TOP/cpu'
    double bin/rustc 'echo /'
    double bin/dpkg-query :
    for prefix in '' {x86_64,aarch64}-linux-gnu-; do double "bin/${prefix}gcc" 'echo $0'; done

    cp -r "$source"/{packaging,.gitattributes} project
    printf '%s $Format:%s$\n' commit %H time %ct tag '%(describe:tags=true,match=v*)' >template
    # This source may itself come from an archive, in which git has filled the file in.
    if grep -q Format project/packaging/origin; then grep -v '^#' project/packaging/origin | diff template -; fi
    cp template project/packaging/origin
    packer debian/build 'pulsarfs_7.0.0~rc.1-${DEB_REVISION}_$architecture.deb'
    packer rpm/build 'pulsarfs-7.0.0~rc.1-$RPM_RELEASE.$cpu.rpm'
    packer tarball 'pulsar-7.0.0-rc.1-linux-$cpu.tar.gz'
    packer image 'pulsar-7.0.0-rc.1-linux-$cpu.oci.tar'
    printf '[workspace.package]\nversion = "7.0.0-rc.1"\n' >project/Cargo.toml
    printf '%s\n' '## 7.0.0-rc.1' 'It [heals](docs/healing.md).' '### New' 'A detail.' '## 6.0.0' 'Old news.' >project/CHANGELOG.md
    echo target >project/.gitignore
    git -C project init -q
    git -C project add .
    GIT_COMMITTER_DATE='1700000000 +0000' git -C project commit -qm first
    git -C project tag -am release v7.0.0-rc.1
}

# packaging SCRIPT ARGUMENT…: runs a script of the project in the current directory.
packaging() { PATH=$TOP/bin "packaging/$1" "${@:2}"; }

# refuses TEXT SCRIPT ARGUMENT…
refuses() {
    if packaging "${@:2}" 2>"$TOP/said"; then false; fi
    grep -q -- "$1" "$TOP/said"
}

kinds() {
    ln -s "$(type -P git)" bin
    cd project
    refuses 'apt install dpkg-dev rpm$' release "$cpu"
    refuses 'apt install rpm$' release rpm "$cpu"
    refuses 'dep is no option, kind of package or processor' release dep

    out=$(packaging release tarball "$cpu")
    [ "$(ls "$out" | grep -c pulsar)" = 1 ]
    [ "$(grep -c crt-static ../builds)/$(wc -l <../builds)" = 1/1 ]

    [[ $(packaging release --profile trial tarball "$cpu") = "$out"-trial-* ]]
    sed -i '$d' ../builds

    double ../bin/dpkg-shlibdeps :
    packaging release deb deb "$cpu" "$cpu" 2>../said
    grep -q '^\[2/2, .* packing the Debian package' ../said
    [ "$(grep -c crt-static ../builds)/$(wc -l <../builds)" = 1/2 ]
    [ "$(cd "$out"; sha256sum --check SHA256SUMS | grep -c '^[^~]*: OK$')" = 2 ]

    rm ../bin/dpkg-query
    refuses 'needs Debian or Ubuntu' release tarball "$cpu"
    git commit -qm later --allow-empty
    git tag v7.0.0
    refuses 'has the tag v7.0.0, but Cargo.toml has the version 7.0.0-rc.1' release deb "$cpu"
}

archives() {
    commit=$(git -C project rev-parse HEAD)
    git -C project archive --prefix tagged/ HEAD | tar -x
    git -C project commit -qm later --allow-empty
    git -C project archive --prefix later/ HEAD | tar -x
    mkdir copied
    cp -r project/* copied

    cd tagged
    [ "$(packaging release tarball "$cpu")" = "$(pwd -P)/target/release-files/7.0.0-rc.1" ]
    grep -q "^${commit:0:7} 1700000000 " ../builds
    for dir in later copied; do
        cd ../$dir
        refuses 'not the archive of the tag v7.0.0-rc.1' release tarball "$cpu"
        packaging release --untagged tarball "$cpu" | grep -q -- '-trial-[0-9a-z]\{7\}$'
    done
    grep -q '^unknown ' ../builds
}

publication() {
    ln -s "$(type -P git)" bin
    for program in dpkg-shlibdeps rpmbuild qemu-{x86_64,aarch64}; do double "bin/$program" :; done
    double bin/gh 'case $1 in
        api) cat $TOP/pushed ;;
        repo) echo https://forge.invalid/$3 ;;
        *) printf "%s\n" "$@" >$TOP/published ;;
        esac'
    export GH_REPO=o/r
    cd project

    out=$(packaging release x86_64)
    refuses 'lacks pulsarfs_7.0.0.rc.1-1_arm64.deb' publish "$out"
    [ ! -e ../published ]

    # The tag moves to a fix, so the files of the first processor are out of date.
    git commit -qm fix --allow-empty
    git tag -fam release v7.0.0-rc.1
    packaging release arm64
    refuses 'lacks pulsarfs_7.0.0.rc.1-1_amd64.deb' publish "$out"
    packaging release x86_64

    refuses 'is it pushed' publish "$out"
    git rev-parse HEAD^ >../pushed
    refuses 'but the files are from' publish "$out"
    # The workflow gets only the packages from its other jobs.
    mkdir ../downloaded
    cp "$out"/pulsar* ../downloaded
    refuses 'but the files are from' publish ../downloaded
    [ ! -e ../published ]
    git rev-parse HEAD >../pushed
    packaging publish ../downloaded

    truncate -s 3 "$out"/*aarch64.tar.gz
    refuses 'differ from their SHA256SUMS' publish "$out"
    cp ../downloaded/*aarch64.tar.gz "$out"

    echo signature >../bundle
    packaging publish "$out" ../bundle
    for line in v7.0.0-rc.1 --verify-tag --prerelease 'It [heals](https://forge.invalid/o/r/blob/v7.0.0-rc.1/docs/healing.md).'; do
        grep -qxF -- "$line" ../published
    done
    if grep -e 'A detail' -e 'Old news' ../published; then false; fi
    [ "$(grep -c "^$out/" ../published)" = 10 ]
    cd "$out"
    [ "$(sha256sum --check SHA256SUMS | wc -l)" = 8 ]
}

make_project
"$1"
