//! The `.snapshots` of single directories, and the ways to name a directory. The tests need root
//! and /dev/fuse. `ci` runs them.

use super::scopes::PREAMBLE;
use super::sites;

const EXPOSED: &str = r#"
anna() { setpriv --reuid 2001 --regid 2001 --clear-groups "$@"; }
mkdir n1/home; echo former >n1/home/secret; pulsar snapshot create dev@former; mv n1/home n1/former
mkdir -p n1/staff/anna/deep n1/staff/bob n1/www n1/other; echo draft >n1/staff/anna/thesis; echo mine >n1/staff/bob/mail
chown -R 2001 n1/staff/anna; chmod 700 n1/staff/bob
pulsar snapshot create dev@monday; mv n1/staff n1/home
pulsar quota set dev:/other; pulsar snapshot create dev@other --path dev:/other
pulsar quota set dev:/home; pulsar quota set dev:/home/anna
pulsar snapshot create dev@homes --path dev:/home; pulsar snapshot create dev@anna --path dev:/home/anna
mkdir home; pulsar mount dev:/home home; trap 'umount -l home || true' EXIT

: It is off until the administrator asks for it.
refused 'No such file' ls home/.snapshots
pulsar snapshot expose home | grep '^dev:/home shows'; test "$(pulsar snapshot expose)" = dev:/home
soon 'test -d home/.snapshots && test -d n2/home/.snapshots'
test ! -e n1/www/.snapshots; test ! -e home/anna/.snapshots; test "$(ls -A home | xargs)" = 'anna bob'

: It shows only the past of this directory, under whatever name.
test "$(ls home/.snapshots | xargs)" = 'anna homes monday'
test ! -e home/.snapshots/former; test ! -e home/.snapshots/other
test "$(names n2/home/.snapshots/monday)" = '. ./anna ./anna/deep ./anna/thesis ./bob ./bob/mail'
test "$(names home/.snapshots/anna)" = '. ./anna ./anna/deep ./anna/thesis'
(cd home; anna rm anna/thesis; anna cp -a .snapshots/monday/anna/thesis anna; grep draft anna/thesis)
refused 'Permission denied' env -C home setpriv --reuid 2001 --regid 2001 --clear-groups cat .snapshots/monday/bob/mail
refused 'Read-only' touch home/.snapshots/monday/anna/new
refused 'busy' rmdir home/.snapshots; refused 'busy' mv home/.snapshots home/moved
test "$(stat -c %i home/.snapshots/monday/anna)" = "$(stat -c %i n2/home/.snapshots/monday/anna)"
test "$(stat -c %i home/.snapshots/monday/anna)" -lt $((1 << 53))

: A user stays in her place beside other paths to that directory, and through a restart.
pulsar snapshot expose dev:/home/anna; soon 'test -d home/anna/.snapshots'; top=$PWD
(
    cd home/.snapshots/monday/anna/deep
    ls "$top/n1/.snapshots/monday/staff/anna/deep" "$top/home/anna/.snapshots/monday/deep"
    test "$(env pwd -P)" = "$top/home/.snapshots/monday/anna/deep"
    env -C "$top" "$program" restart
    test "$(ls .. | xargs)" = 'deep thesis'; test "$(ls ../../.. | xargs)" = 'anna homes monday'
)
test "$(ls home/anna/.snapshots | xargs)" = 'anna homes monday'

: All schedules have names that Samba knows.
pulsar snapshot schedule dev --path dev:/home --daily 1; pulsar snapshot schedule dev --path home/anna --daily 1
for paths in "['/home']" "['/home/anna']"; do
    name=$(scheduled "$paths" | tail -n1); time=${name#directories-??????-}
    test -d "n1/.snapshots/$name"; grep draft "home/.snapshots/$time/anna/thesis"; ls home/.snapshots | grep -x "$time"
done
test -z "$(ls home/.snapshots | grep directories)"
pulsar snapshot delete dev@homes; soon 'test ! -e home/.snapshots/homes'

: It follows a rename, and passes to no new directory.
pulsar snapshot expose n1/www; mv n1/www n1/site; mkdir n1/www
soon 'test -d n2/site/.snapshots/monday'; test ! -e n2/www/.snapshots
rmdir n1/site; mkdir n1/site; test ! -e n1/site/.snapshots

: A real entry wins, and the switch goes off beneath a user.
echo real >n1/www/.snapshots; pulsar snapshot expose dev:/www | grep 'rename its real entry'
grep real n2/www/.snapshots; rm n2/www/.snapshots; soon 'test -d n2/www/.snapshots'
(cd home/.snapshots; pulsar snapshot expose dev:/home --off; soon '! ls monday/anna')
soon 'test ! -e home/.snapshots'; test "$(pulsar snapshot expose | xargs)" = 'dev:/home/anna dev:/www'

ln -s home n1/link
refused 'symbolic link' pulsar snapshot expose n1/link; refused 'no directory' pulsar snapshot expose dev:/home/anna/thesis
refused 'in a snapshot' pulsar snapshot expose n1/.snapshots/monday; refused 'no mount' pulsar snapshot expose .
refused 'always has' pulsar snapshot expose dev:/ --off
umount home
"#;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_directory_shows_only_its_past() {
    sites::run(2, &format!("{PREAMBLE}{EXPOSED}"));
}

const SPELLINGS: &str = r#"
mkdir -p n1/apps/wiki apps; echo old >n1/apps/wiki/page
pulsar mount n1/apps apps; trap 'umount -l apps || true' EXIT; grep old apps/wiki/page
count=0
for dir in dev:/apps/wiki "$PWD/n1/apps/wiki" "$PWD/apps/wiki" apps/wiki; do
    count=$((count + 1))
    pulsar quota set "$dir" --files "10$count"; pulsar quota list "$dir" | grep "^/apps/wiki .* 10$count$"
    pulsar du "$dir" --scan | grep '2 files'
    pulsar snapshot create "dev@s$count" --path "$dir"; echo new >n1/apps/wiki/page
    pulsar snapshot diff "dev@s$count" --dir "$dir" | grep -x 'M /apps/wiki/page'
    pulsar snapshot restore "dev@s$count" "$dir/page" --yes; grep old n1/apps/wiki/page
    pulsar send "dev@s$count" --dir "$dir" | pulsar receive "sent$count"; grep old "sent$count/page"
done
pulsar send dev@s1 --dir apps/wiki | pulsar receive dev:/received; grep old n1/received/page
pulsar replicate add dev "$PWD/copy" --dir "$PWD/apps/wiki"; soon 'grep old copy/page'; pulsar replicate remove dev "$PWD/copy"
pulsar du dev@s1:/apps/wiki | grep '2 files'
pulsar volume clone ./apps/wiki copied; grep old "$(pulsar volume path copied)/page"
pulsar allow --add root; pulsar ha add wiki --dir dev:/apps/wiki -- sh -c 'touch runs; exec sleep 600'
soon 'test -e n1/apps/wiki/runs'; pulsar ha set wiki dir=dev:/received; soon 'test -e n1/received/runs'
pulsar ha remove wiki

refused 'one file system' pulsar snapshot create dev --path other:/apps/wiki
refused 'no directory /none' pulsar quota set dev:/none; refused "without '..'" pulsar du dev:/apps/../x
refused 'no mount on this machine' pulsar du other:/apps

: A path from the root keeps its meaning, or the command refuses.
mkdir -p "n1$PWD/apps/wiki"; echo twin >"n1$PWD/apps/wiki/page"; pulsar snapshot create dev@twins
refused 'can mean' pulsar send dev@twins --dir "$PWD/apps/wiki"
refused 'can mean' pulsar replicate add dev "$PWD/twin" --dir "$PWD/apps/wiki"
pulsar send dev@twins --dir "dev:$PWD/apps/wiki" | pulsar receive twin; grep twin twin/page
refused 'can mean' pulsar snapshot restore dev@twins "$PWD/apps/wiki" --yes
(cd n1/received; pulsar send dev@twins --dir apps/wiki) | pulsar receive relative; grep old relative/page
from_inside() { (cd n1/received; "$@"); }; refused 'can mean' from_inside pulsar send dev@twins --dir .

: That also holds once only a snapshot or a schedule has its directory.
mkdir -p "n1$PWD/n1"; echo inner >"n1$PWD/n1/page"; pulsar snapshot create dev@gone
pulsar quota set "dev:$PWD/apps/wiki" --files 100
pulsar snapshot schedule dev --path "dev:$PWD/apps/wiki" --daily 1
mv "n1$PWD/apps" n1/moved-apps; mv "n1$PWD/n1" n1/moved-n1; echo today >n1/apps/wiki/page
refused 'can mean' pulsar snapshot restore dev@gone "$PWD/apps" --yes; grep today n1/apps/wiki/page
refused 'can mean' pulsar snapshot diff dev@gone --dir "$PWD/apps"
refused 'can mean' pulsar send dev@gone --dir "$PWD/n1"
pulsar send dev@gone --dir "dev:$PWD/n1" | pulsar receive gone; grep inner gone/page; test ! -e gone/apps
refused 'can mean' pulsar snapshot schedule dev --path "$PWD/apps/wiki" --remove
pulsar snapshot schedule dev --path "dev:$PWD/apps/wiki" --remove
umount apps
"#;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn all_commands_take_directories_alike() {
    sites::run(1, &format!("{PREAMBLE}{SPELLINGS}"));
}
