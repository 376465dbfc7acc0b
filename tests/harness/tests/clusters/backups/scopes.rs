//! Snapshots that cover only some directories. The tests need root and /dev/fuse. `ci` runs them.

use super::sites;

/// `list` runs a Python expression over the snapshots of a file system, which it calls `all`.
/// `scheduled` prints the names of the scheduled ones with this list of paths.
pub(super) const PREAMBLE: &str = r#"
refused() { why=$1; shift; if "$@" >said 2>&1; then exit 1; fi; grep -e "$why" said || { cat said; exit 1; }; }
list() { pulsar snapshot list "$1" --json | python3 -c "import json, sys; all = json.load(sys.stdin); print($2)"; }
soon() { for try in $(seq 100); do if eval "$1"; then return; fi; sleep 0.3; done; echo "TIME LIMIT: $*" >&2; exit 1; }
scheduled() { list dev "'\n'.join(own['name'] for own in all['snapshots'] if own['is_scheduled'] and own['paths'] == $1)" | grep .; }
names() { (cd "$1"; find . | sort | xargs); }
"#;

const DIRECTORIES: &str = r#"
mkdir -p n1/apps/wiki/users n1/apps/shop n1/home n1/plain; chmod 750 n1/apps
for file in apps/wiki/page apps/wiki/leaves apps/shop/cart apps/secret home/mail plain/comes plain/linked; do echo old >n1/$file; done
ln n1/plain/linked n1/apps/wiki/link; ln n1/home/mail n1/apps/wiki/mail
refused 'pulsar quota set.*mv' pulsar snapshot create dev@one --path /apps/wiki
for dir in home apps/wiki apps/wiki/users; do pulsar quota set n1/$dir; done; echo old >n1/apps/wiki/users/anna
refused 'no directory /none' pulsar snapshot create dev@one --path /none
pulsar snapshot create dev@one --path n1/apps/wiki
pulsar snapshot list dev | grep '^one .*/apps/wiki$'
refused 'dev@one needs this quota' pulsar quota remove n1/apps/wiki

: Another node changes all files, and some cross the border.
echo newer >n2/plain/comes; mv n2/plain/comes n2/apps/wiki; mv n2/apps/wiki/leaves n2/plain; chmod 777 n2/apps
for file in apps/wiki/page apps/wiki/users/anna plain/leaves plain/linked home/mail apps/shop/cart; do echo new >n2/$file; done
pulsar quota remove n1/apps/wiki/users
past=n2/.snapshots/one
test "$(names $past)" = '. ./apps ./apps/wiki ./apps/wiki/leaves ./apps/wiki/link ./apps/wiki/mail ./apps/wiki/page ./apps/wiki/users ./apps/wiki/users/anna'
test "$(find $past -type f | xargs cat | uniq)" = old; test "$(stat -c %a $past/apps)" = 750
refused 'No such file' cat $past/apps/secret
mkdir old; pulsar mount dev@one old; trap 'umount -l old || true' EXIT; test "$(names old)" = "$(names $past)"; umount old

pulsar snapshot diff dev@one >lines; grep -x '+ /apps/wiki/comes' lines; grep -x -e '- /apps/wiki/leaves' lines
test -z "$(grep -v ' /apps/wiki' lines)"
refused 'covers only /apps/wiki' pulsar snapshot diff dev@one --dir /home
refused 'covers only /apps/wiki' pulsar snapshot restore dev@one /apps --yes
refused 'covers only /apps/wiki.*--dir' sh -c 'pulsar send dev@one >stream'
mkdir sent; pulsar send dev@one --dir /apps/wiki | pulsar receive sent; grep old sent/leaves

pulsar snapshot restore dev@one --yes
diff -r $past/apps/wiki n1/apps/wiki; grep new n1/apps/shop/cart; grep new n1/plain/leaves
pulsar snapshot list dev | grep '^before-restore.*/apps/wiki$'
rm -r n1/apps/wiki; pulsar snapshot diff dev@one | grep -x -e '- /apps/wiki/page'
pulsar snapshot restore dev@one --yes; diff -r $past/apps/wiki n1/apps/wiki; pulsar quota list | grep /apps/wiki
test "$(list dev 'sum(not own["paths"] for own in all["snapshots"])')" = 0

: A further schedule leaves the whole one alone.
pulsar snapshot schedule dev --daily 2
refused 'pulsar quota set' pulsar snapshot schedule dev --path /plain --hourly 24
refused 'names the root' pulsar snapshot schedule dev --path /home --path n1/ --daily 1 --yes
pulsar snapshot schedule dev --path /home --path /apps/wiki --hourly 24
test "$(list dev '[own["paths"] for own in all["snapshots"] if own["is_scheduled"]]')" = "[[], ['/apps/wiki', '/home']]"
both=$(scheduled "['/apps/wiki', '/home']"); echo later | tee n1/home/new >n1/apps/wiki/new
pulsar snapshot restore dev "$both" --yes; test ! -e n1/home/new; test ! -e n1/apps/wiki/new
pulsar snapshot schedule dev --path /apps/wiki --path /home --off
test "$(pulsar snapshot schedule dev)" = 'schedule: --daily 2
paused schedule: --path /apps/wiki --path /home --hourly 24'
pulsar snapshot schedule dev --path /apps/wiki --path /home --remove

: A range spares the snapshots of other directories, and the whole ones.
pulsar snapshot delete dev one..
test "$(list dev '[own["paths"] for own in all["snapshots"] if own["is_scheduled"]]')" = "[[], ['/apps/wiki', '/home']]"
pulsar snapshot delete dev "$both"; pulsar quota remove n1/apps/wiki

: A new directory in the place of the old one has no border.
pulsar snapshot create dev@home --path /home; rm -r n1/home; mkdir n1/home
pulsar snapshot restore dev@home --yes 2>said; grep 'covers all of dev' said; test -e n1/home/mail

: The status tells at once of a schedule that has lost its directory.
dir='n1/my files'; escape=n1/$(printf '\033'); mkdir "$dir" "$escape"; pulsar quota set "$dir"
refused 'control character' pulsar snapshot create dev --path "$escape"
pulsar snapshot schedule dev --path "$dir" --monthly 3; rmdir "$dir"
pulsar snapshot delete dev "$(scheduled "['/my files']")"
soon "pulsar status --json | grep -e \"--path ./my files. --remove\""
mkdir "$dir"; pulsar quota set "$dir"; pulsar snapshot schedule dev --path "$dir" --on
test -z "$(pulsar status --json | grep snapshots_paused)"

: The other directories of such a schedule still get their snapshots.
mkdir n1/stays n1/goes; pulsar quota set n1/stays; pulsar quota set n1/goes
pulsar snapshot schedule dev --path /stays --path /goes --monthly 3; rmdir n1/goes
pulsar snapshot delete dev "$(scheduled "['/goes', '/stays']")"
stays="['/stays']" goes="['/goes']"; soon 'scheduled "$stays"'
soon 'pulsar status --json | grep "no scheduled snapshots of /goes: "'
pulsar snapshot schedule dev --path /stays --path /goes --monthly 4
test "$(list dev '[own["paths"] for own in all["snapshots"] if own["left_out"] == ["/goes"]]')" = "[['/stays']]"

: A directory that is back gets its snapshot at once.
mkdir n1/new; echo kept >n1/new/file; pulsar quota set n1/new; mv n1/stays n1/away; mv n1/new n1/goes
soon 'scheduled "$goes"'; partial=$(scheduled "$goes"); grep kept "n1/.snapshots/$partial/goes/file"
soon 'pulsar status --json | grep "no scheduled snapshots of /stays: "'

: No command takes a directory that a snapshot lacks for covered.
earlier=$(scheduled "$stays")
pulsar snapshot diff dev "$partial" 2>said; grep "lacks /stays.* $earlier has it" said
pulsar snapshot restore dev "$partial" --dry-run 2>said; grep "lacks /stays.* $earlier has it" said
pulsar snapshot delete dev "..$partial" --dry-run | grep "would delete $partial, and"
mv n1/away n1/stays; both="['/goes', '/stays']"; soon 'scheduled "$both"'
test -z "$(pulsar status --json | grep snapshots_paused)"
pulsar replicate demote dev --yes; pulsar snapshot schedule dev --path "$dir" --on | grep 'takes none'
"#;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_snapshot_shows_only_its_directories() {
    sites::run(2, &format!("{PREAMBLE}{DIRECTORIES}"));
}

/// One neighbour has a quota, and the other has none.
const VOLUMES: &str = r#"
pulsar volume create empty --size 10M --exclusive; pulsar volume create busy
busy=$(pulsar volume path busy); top=${busy%/volumes/*}; mkdir $top/plain
overwrite() { for file in $busy/file $top/plain/file; do dd if=/dev/urandom of=$file bs=1M count=4 conv=notrunc,fsync; done; }
overwrite
for name in a b c; do pulsar snapshot create pulsar.volumes@$name --path /volumes/empty/data; overwrite; done
test "$(list pulsar.volumes 'all["held_bytes"] < 1 << 20')" = True

empty=$(pulsar volume path empty); head -c 2M /dev/urandom >$empty/file; cp $empty/file wanted
pulsar snapshot create pulsar.volumes@filled --path $empty; rm $empty/file
soon 'pulsar volume list | grep "^empty .* 2.0 MiB$"'; pulsar volume list | grep '^busy .* -$'
refused 'no snapshot filled has the volume busy' pulsar volume restore busy filled --yes
refused 'covers only /volumes/empty/data' pulsar volume clone pulsar.volumes@filled:/volumes part
pulsar volume remove empty --yes; advice="'pulsar volume restore empty filled'"
refused "$advice" pulsar snapshot restore pulsar.volumes@filled --yes
mkdir ${empty%/data}; refused "$advice" pulsar snapshot restore pulsar.volumes@filled $empty/file --yes
refused "$advice" pulsar snapshot restore pulsar.volumes@filled --yes; pulsar volume restore empty filled
cmp wanted $empty/file; pulsar volume list | grep '^empty .*10.*exclusive'

: A clone takes a whole snapshot if its source has no quota.
pulsar volume clone busy copy; cmp $busy/file "$(pulsar volume path copy)/file"
pulsar volume clone pulsar.volumes:/plain other; cmp $top/plain/file "$(pulsar volume path other)/file"
test "$(ls $top/.snapshots | xargs)" = 'a b c filled'; pulsar fsck pulsar.volumes
"#;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn snapshots_of_a_volume_spare_its_neighbours() {
    sites::run(1, &format!("{PREAMBLE}{VOLUMES}"));
}

/// No list shows the hidden snapshots, so the writes of a neighbour must tell.
const NEIGHBOURS: &str = r#"
pulsar mkfs small --copies 1 --size 64M; mkdir small; pulsar mount small small; trap 'umount -l small' EXIT
mkdir -p small/wiki/pages small/db small/plain; pulsar quota set small/wiki
head -c 8M /dev/urandom >small/db/pages; echo old | tee small/plain/file small/wiki/pages/a >/dev/null
covers() { list small 'all["snapshots"][-1]["paths"]'; }
quotas=$(pulsar quota list small | wc -l)

: A whole snapshot is saved within the nearest quota, or else whole.
pulsar snapshot create small@whole; echo new | tee small/plain/file small/wiki/pages/a
pulsar snapshot restore small@whole /wiki/pages/a --yes; test "$(covers)" = "['/wiki']"
pulsar snapshot restore small@whole /plain --yes; test "$(covers)" = '[]'
grep old small/wiki/pages/a; grep old small/plain/file; test "$(pulsar quota list small | wc -l)" = "$quotas"
pulsar snapshot delete small $(ls small/.snapshots)

: A neighbour overwrites its file in a full file system.
pulsar snapshot create small@monday --path /wiki; echo new >small/wiki/pages/a; sync -f small
for big in 1 2 3; do dd if=/dev/zero of=small/big$big bs=64k conv=fsync || true; done
(while [ ! -e end ]; do dd if=/dev/urandom of=small/db/pages bs=8k count=1024 conv=notrunc status=none; done) & writer=$!
for round in 1 2 3; do
    pulsar snapshot diff small@monday | grep -x 'M /wiki/pages/a'
    pulsar snapshot restore small@monday /wiki/pages --dry-run | grep -x 'M /wiki/pages/a'
done
pulsar snapshot restore small@monday --no-save --yes; grep old small/wiki/pages/a
touch end; wait $writer
"#;

#[test]
#[ignore = "long: a further case"]
fn the_present_costs_the_neighbours_no_space() {
    sites::run(1, &format!("{PREAMBLE}{NEIGHBOURS}"));
}
