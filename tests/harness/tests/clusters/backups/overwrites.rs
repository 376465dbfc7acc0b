//! No command overwrites files unannounced, and a replica looks after itself. The tests need root
//! and /dev/fuse. `ci` runs them.

/// The file system `copy` stands for the second site. `declined` answers a question with no.
const PREAMBLE: &str = r#"
refused() { why=$1; shift; if "$@" >said 2>&1; then exit 1; fi; grep -e "$why" said || { cat said; exit 1; }; }
declined() { echo n | refused "$1" script -qec "$2" /dev/null; grep 'nothing was changed' said; }
pulsar mkfs copy --copies 1 --size 64M; pulsar mount copy copy; trap 'umount -l copy' EXIT
there="b:$PWD/copy" back="a:$PWD/n1" ssh="--ssh $PWD/ssh"
"#;

/// The administrator skips the first half of the way back, and later does so on purpose.
const SKIPPED_STEP: &str = r#"
echo 1 >n1/file; pulsar replicate add dev "$there" $ssh; pulsar replicate run dev
echo unsent >n1/unsent; pulsar replicate promote copy; echo work >copy/invoice
declined '2 changes since.*+ /invoice' 'pulsar replicate demote copy'; pulsar replicate demote copy
refused --discard pulsar replicate reverse dev "$there" $ssh --yes
grep 'Here.*+ /unsent' said; grep 'There.*promoted at.*+ /invoice' said
refused 'changes of its own' pulsar replicate reverse copy "$back" $ssh; touch n1/unsent

pulsar replicate demote dev; pulsar replicate promote dev; pulsar replicate promote copy; pulsar replicate demote dev
refused --discard pulsar replicate reverse copy "$back" $ssh
declined UNDOES "pulsar replicate reverse copy $back $ssh --discard"
pulsar replicate reverse copy "$back" $ssh --discard; grep work n1/invoice
grep unsent n1/.snapshots/before-restore-*/unsent; pulsar snapshot list dev | grep '^before-restore.*never'
pulsar replicate demote copy; refused 'reverse. THERE' pulsar replicate reverse copy "$back" $ssh
"#;

const DRILL: &str = r#"
mkdir n1/db; pulsar ha add db --dir "$PWD/n1/db" -- sleep 1000
declined 'no replication' 'pulsar replicate demote dev'
pulsar replicate add dev "$there" $ssh; pulsar replicate run dev
pulsar replicate promote copy; echo trial >copy/trial; echo work >n1/db/rows
refused drill pulsar replicate run dev; refused drill pulsar status -x; test -z "$(grep reverse said)"
declined 'Not yet sent.*+ /db/rows' 'pulsar replicate demote dev'; grep 'services stop: db' said
declined 'There.*+ /db/rows' "pulsar replicate reverse copy $back $ssh"; grep 'stop there: db' said

pulsar replicate demote copy; declined '+ /trial' "pulsar replicate run dev $there --force"
sed -i '2i case "$*" in *--preview*) exit 1;; esac' ssh
declined 'cannot count' "pulsar replicate run dev $there --force"
pulsar replicate run dev "$there" --force; grep work copy/db/rows; test ! -e copy/trial
pulsar status | grep '^note.*overwritten_work'; test -z "$(pulsar status -x | grep overwritten_work)"
pulsar snapshot delete copy "$(ls copy/.snapshots | grep before-restore)"
test -z "$(pulsar status | grep overwritten_work)"
"#;

/// The promoted site has deleted its snapshots, so it cannot return to the last run.
const DELETED_BASE: &str = r#"
echo 1 >n1/file; pulsar replicate add dev "$there" $ssh; pulsar replicate run dev
pulsar replicate promote copy; echo work >copy/file; echo stale >n1/file
pulsar snapshot delete copy $(ls copy/.snapshots); pulsar replicate demote copy
declined 'UNDOES.*aside' "pulsar replicate run dev $there --force"
refused 'copy their files first' pulsar replicate run dev; refused 'copy their files first' pulsar replicate verify dev --repair
pulsar replicate run dev "$there" --force; grep work copy/.pulsar-receive/aside/*/file
"#;

/// The replica fills a new site without a promotion, so its own replication outlasts the way back.
const LEFT_OVER: &str = r#"
echo 1 >n1/file; pulsar replicate add dev "$there" $ssh; pulsar replicate run dev; pulsar replicate remove dev "$there"
mkdir new; pulsar mkfs new --copies 1 --size 64M; pulsar mount new new; trap 'umount -l copy new' EXIT
pulsar replicate add copy "a:$PWD/new" $ssh; pulsar replicate run copy; pulsar replicate reverse new "$there" $ssh
refused 'replicate remove copy' pulsar replicate run copy; refused 'replicate remove copy' pulsar status -x
pulsar replicate remove copy "a:$PWD/new"; pulsar replicate run new; pulsar replicate status
"#;

/// `twin` has the same size and time on both sides.
const FOREIGN_COPY: &str = r#"
echo customers >copy/db; echo old >copy/twin; ln -s old copy/link; echo same | tee copy/same >n1/same
pulsar replicate add copy "$PWD/plain" | grep 'a plain copy'; pulsar replicate run copy; pulsar replicate remove copy "$PWD/plain"
echo empty >n1/db; echo new >n1/twin; touch -r plain/twin n1/twin; ln -s new n1/link
refused 'another file system, as of.*rsync' pulsar replicate add dev "$PWD/plain" --adopt

mkdir disk; echo mine >disk/db; declined 'has 1 file from' "pulsar replicate add dev $PWD/disk --adopt"
pulsar replicate add dev "$PWD/disk" --adopt; rm -r disk; cp -a plain disk
refused 'another file system' pulsar replicate verify dev --repair

pulsar replicate add dev "$PWD/plain" --adopt --discard; pulsar replicate verify dev "$PWD/plain"
rm n1/same; pulsar replicate run dev "$PWD/plain"
aside=$(echo plain/.pulsar-receive/aside/*); test "$(ls $aside | xargs)" = 'db link twin'; grep customers $aside/db
"#;

const UNDER_A_SERVICE: &str = r#"
mkdir -p n1/srv/db n1/srv/db2; echo old >n1/srv/db/conf; pulsar snapshot create dev@a
pulsar ha add db --dir "$PWD/n1/srv/db" -- sleep 1000; echo new | tee n1/srv/db/conf >n1/srv/db2/new
for path in / /srv /srv/db; do refused 'running services: db' pulsar snapshot restore dev@a $path; done
declined '1 newer ones go' 'pulsar snapshot restore dev@a /srv/db2'; test -z "$(grep services said)"
declined 'warning.*services: db' 'pulsar snapshot restore dev@a /srv/db/conf'; grep new n1/srv/db/conf
pulsar snapshot restore dev@a /srv/db/conf 2>said; grep warning said; grep old n1/srv/db/conf
refused 'running services: db.*--force' pulsar snapshot restore dev@a /srv --yes; test -e n1/srv/db2/new
pulsar snapshot restore dev@a /srv --force; test ! -e n1/srv/db2/new

pulsar volume create copy:db; pulsar snapshot create copy@a; pulsar replicate demote copy
refused 'is a replica' pulsar volume restore copy:db a; test -z "$(grep promotes said)"
"#;

const PRIVILEGES: &str = r#"
as_nobody() { setpriv --reuid 65534 --regid 65534 --clear-groups sh -c "$1"; }
chmod 755 .; install -m 4755 /usr/bin/id n1/id; install /usr/bin/id n1/plain; mknod -m 666 n1/zero c 1 5
pulsar replicate add dev "$there" $ssh; pulsar replicate run dev
refused denied as_nobody 'copy/id -u'; refused denied as_nobody 'head -c1 copy/zero'
test "$(as_nobody 'copy/plain -u')" = 65534; pulsar replicate verify dev

pulsar replicate promote copy; test "$(as_nobody 'copy/id -u')" = 0
timeout 30 sh -c 'until [ "$(stat -c %a copy/zero)" = 666 ]; do sleep 0.1; done'; as_nobody 'head -c1 copy/zero' >/dev/null
"#;

const BY_HAND: &str = r#"
echo 1 >n1/file; pulsar snapshot create dev@a; seq 100000 >n1/file; pulsar snapshot create dev@b
pulsar send dev@b --from a >stream; for to in plain copy; do pulsar send dev@a | pulsar receive $to; done
declined 'would delete a, b' 'pulsar snapshot delete dev@a..b'; test "$(ls n1/.snapshots | xargs)" = 'a b'
script -qec 'pulsar snapshot delete dev@a..b --yes' /dev/null </dev/null | grep 'deleted a, b'

head -c 100000 stream | refused 'cut off' pulsar receive plain --in-place
grep -e --state plain/PULSAR-INCOMPLETE-COPY.txt
pulsar receive plain <stream; test "$(ls plain)" = file; test "$(stat -c %y plain)" = "$(stat -c %y n1)"

head -c 100000 stream | refused 'cut off' pulsar receive copy --in-place; echo work >copy/new
declined '+ /new' 'pulsar replicate promote copy'; declined '+ /new' 'pulsar receive copy --drop'
pulsar receive copy --drop; echo work >copy/next; declined '+ /next' 'pulsar receive copy --force <stream'

pulsar replicate demote copy --yes; pulsar replicate promote copy --yes
pulsar volume create copy:db; pulsar docker enable
curl --noproxy '*' -fsS --unix-socket state/n1/volumes/docker.sock -d '{"Name":"db","ID":"c"}' http://localhost/VolumeDriver.Mount
declined 'db on n1' 'pulsar receive copy --force <stream'
"#;

/// Only the default schedule keeps the first large file when the second one comes.
const OWN_CARE: &str = r#"
runs() { for _ in 1 2 3; do pulsar replicate run dev; done; }
head -c 36M /dev/urandom >n1/first; pulsar replicate add dev "$there" $ssh; pulsar replicate run dev
rm n1/first; runs; ls copy/.snapshots/2*Z/first; pulsar snapshot create copy@mine
pulsar snapshot list copy >said; grep '^default schedule' said; grep -E '^replica.*(next run|by schedule)' said
head -c 36M /dev/urandom >n1/second; refused 'No space.*Delete snapshots there' pulsar replicate run dev
kept=$(ls -d copy/.snapshots/2*Z/first); pulsar snapshot delete copy "$(basename "${kept%/first}")"
runs; cmp n1/second copy/second; test -d copy/.snapshots/mine
pulsar snapshot schedule copy --monthly 2 --yes; pulsar snapshot schedule copy | grep -x 'schedule: --monthly 2'
runs; pulsar snapshot list copy | grep 'at the next run'

pulsar replicate add dev "$there" --every 1s; pulsar replicate remove dev "$there"
while pulsar replicate status; do sleep 1; done; refused replica_silent pulsar status -x
refused 'no replica' pulsar replicate retire dev; pulsar replicate retire copy; pulsar replicate status
"#;

const LINK_BESIDE_QUOTA: &str = r#"
mkdir n1/a n1/b n1/c; echo text >n1/a/f; ln n1/a/f n1/b/f; pulsar quota set "$PWD/n1/a"
ln n1/b/f n1/b/g; refused cross-device ln n1/a/f n1/c/f
pulsar snapshot create dev@a; rm n1/a/f n1/b/*; pulsar snapshot restore dev@a
test n1/a/f -ef n1/b/f; test n1/a/f -ef n1/b/g
"#;

fn script(script: &str) {
    crate::backups::sites::run(1, &format!("{PREAMBLE}{script}"));
}

#[test]
#[ignore = "long: a further case"]
fn a_reversal_spares_the_site_in_production() {
    script(SKIPPED_STEP);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn only_a_promoted_replica_grants_privileges() {
    script(PRIVILEGES);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_drill_costs_the_source_nothing() {
    script(DRILL);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn force_asks_without_a_common_snapshot() {
    script(DELETED_BASE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_advice_leads_against_the_source() {
    script(LEFT_OVER);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_adoption_keeps_a_foreign_copy() {
    script(FOREIGN_COPY);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_spares_running_services() {
    script(UNDER_A_SERVICE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_broken_stream_hides_no_loss() {
    script(BY_HAND);
}

#[test]
#[ignore = "long: a further case"]
fn a_replica_looks_after_itself() {
    script(OWN_CARE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_link_beside_a_quota_is_restored() {
    script(LINK_BESIDE_QUOTA);
}
