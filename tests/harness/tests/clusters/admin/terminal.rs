//! What an administrator reads on a terminal and on the page. The tests need root and /dev/fuse.

/// `at COLUMNS WORDS` runs `pulsar WORDS` on a terminal, and leaves its text in `said`, without the
/// erased lines of progress.
const PREAMBLE: &str = r#"
export NO_COLOR=1
at() { script -qec "stty cols $1 rows 24; pulsar $2" /dev/null </dev/null | sed 's/\r$//; s/.*\x1b\[2K//' >said; cat said >&2; test -s said; }
lacks() { if grep -E -e "$1" said; then exit 1; fi; }
"#;

const WIDTH: &str = r#"
pulsar snapshot create dev a-long-name-from-before-the-upgrade-of-the-database
for line in status 'top -n 1 -d 0.1' 'disk list' 'fs list' 'snapshot list dev' events --help 'ha add --help' 'explain x'; do
    at 80 "$line"; sed -i 's|/[^ ]*|/|g' said; lacks '.{81}'
done

at 80 'disk list'; for word in $(pulsar disk list | tail -n 1 | sed -E 's/ [0-9a-f]{32} / /; s/ -( |$)/ /g'); do grep -F -e "$word" said; done
at 300 'disk list'; pulsar disk list | cmp - said
at 20 'disk list --json'; pulsar disk list --json | diff -I '^ *"idle_s": [0-9]*$' - said
at 80 status; lacks 'epoch|mirrors|layers'; grep version said
pulsar status >said; grep 'epoch.*all layers recovered; reported by n1' said; grep '^  n1           127' said
"#;

const ONE_SCREEN: &str = r#"
for group in disk snapshot; do at 80 "$group --help"; test "$(wc -l <said)" -lt 24; grep '^  list ' said; done
for line in --help ''; do at 80 "$line"; test "$(wc -l <said)" -lt 24; grep -w salvage said; done
pulsar --help | grep '^  salvage  *Copy the files'
at 80 status; tail -n 1 said | grep -E '^(1 problem, see above|warning): '
pulsar status >said; lacks 'see above|^warning'

long=a-directory-whose-name-leaves-no-room-for-the-numbers
mkdir n1/$long; pulsar quota set ./n1/$long --size 1M; pulsar snapshot create dev from-before-the-upgrade-of-mail
at 80 'quota ls'; grep -A 1 "^dev  /$long$" said | grep '^  .* 1.0 MiB'
at 80 'snapshot ls'; grep '^dev@from.*ago.*never$' said; lacks 'TAKEN|taken|HELD'
at 80 'disk ls'; lacks 'UUID|uuid'
at 80 events; grep 'n1 is up$' said; pulsar events | grep 'n1 is up$'

for noun in node fs volume token ha kv troupe; do pulsar $noun ls; done
for task in scrub gc; do pulsar $task | grep "^$task: idle"; done
at 300 "disk add $PWD/back:512M --front $PWD/ssd:512M --sparse"; grep 'with a front.*fixed size' said
"#;

const STANDBY: &str = r#"
pulsar node standby n1 | grep 'no services'; pulsar node standby n1 --cancel
at 80 'fs list'; lacks services
at 300 status; lacks standby

pulsar node standby n1; pulsar status | grep 'on standby'
pulsar ha add job -- sleep 999 2>&1 | grep 'is on standby'
pulsar node standby n1 --cancel; at 300 'node list'; lacks standby
"#;

const HOST: &str = r#"
for source in n1:/dev 127.0.0.1:/dev n1:dev; do pulsar mount $source copy 2>&1 | grep 'write no host.*pulsarfs dev '; done
at 300 'mount dev:/missing copy'; lacks 'no host'
"#;

const IN_USE: &str = r#"
pulsar volume create db; pulsar snapshot create pulsar.volumes a
touch "$(pulsar volume path db)/new"; pulsar docker enable
curl --noproxy '*' -fsS --unix-socket state/n1/volumes/docker.sock -d '{"Name":"db","ID":"c"}' http://localhost/VolumeDriver.Mount
for line in 'restore db a' 'remove db'; do at 300 "volume $line"; grep 'in use' said; lacks 'Continue|confirm'; done
"#;

const PAGE: &str = r#"
sed -i '1i public_quotas = true' "$PULSAR_CONFIG"; pulsar restart
mkdir -m 711 n1/unlisted; mkdir -m 755 n1/projects n1/unlisted/secret
for quota in ./n1/projects ./n1/unlisted/secret 'dev --user 1'; do pulsar quota set $quota --size 1M; done
page() { curl --noproxy '*' -fsS "$@" "$(pulsar status | sed -n 's/^status page: //p')page.json" >said; }
for try in $(seq 50); do page; if grep /projects said && grep "\"1\":\"$(id -nu 1)" said; then break; fi; sleep 0.2; done
test "$try" != 50; lacks secret
page -H 'X-Forwarded-For: a'; lacks 'projects|"users"'
"#;

const TROUBLE: &str = r#"
piped() { until pulsar status | grep -E -e "$1"; do sleep 0.2; done; }
plain() { at 80 "$1"; grep -F -e "$2" said; lacks 'epoch|mirror'; }
at 80 status; tail -n 1 said | grep -x 'all is well'
test "$(tail -n 23 said | grep -c -E '^(is the data safe|can a node be lost now|are writes accepted)')" = 3
pulsar dev --dir . stop 3; piped 'some data has fewer copies'; plain status 'some data has fewer copies'
tail -n 1 said | grep 'see above: node_down'; plain events 'n3 is down'
pulsar dev --dir . kill 2; piped 'last known state$'; plain status unknown; plain 'node list' 'last known state'

pulsar dev --dir . start; piped 'every block is on'; pulsar mkfs single --copies 1 --reserve --size 384M
pulsar dev --dir . kill 3; piped 'not to that part'; plain 'status -x' 'not to that part'
pulsar dev --dir . start
"#;

const CUT_OFF: &str = r#"
pulsar volume create db; pulsar timings patient; pulsar dev --dir . pause 2 3
pulsar volume create other >volume 2>&1 &
at 300 'disk set d1 class=ssd'; pulsar dev --dir . resume 2 3; wait
grep 'may still take effect' said; grep 'has no majority' volume
until pulsar status | grep 'every block is on'; do sleep 0.2; done
"#;

const AS_LISTED: &str = r#"
pulsar volume create db; kept=$(pulsar volume path db)/kept; touch "$kept"
snapshot=$(pulsar snapshot create pulsar.volumes@a); rm "$kept"
pulsar volume restore db dev@a 2>&1 | grep 'lies in pulsar.volumes'; test ! -e "$kept"
pulsar volume restore db "$snapshot"; test -e "$kept"
pulsar volume remove db --yes; pulsar volume restore db "$snapshot"; test -e "$kept"
"#;

const SLIPS: &str = r#"
disk=$(pulsar disk list | grep -o '/[^ ]*'); truncate -s 300M ssd
pulsar disk add "$disk" --fast "$PWD/ssd" 2>&1 | grep 'pulsar disk front d1 /'
pulsar disk grow D1 | grep 'd1 stays'
"#;

fn run(script: &str) {
    crate::backups::sites::run(1, &format!("{PREAMBLE}{script}"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn answers_fit_80_columns() {
    run(WIDTH);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn one_screen_shows_what_matters() {
    run(ONE_SCREEN);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_standby_without_services_creates_nothing() {
    run(STANDBY);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_mount_with_a_host_gets_advice() {
    run(HOST);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_busy_volume_refuses_before_the_question() {
    run(IN_USE);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_page_names_only_public_quotas() {
    run(PAGE);
}

#[test]
#[ignore = "long: waits for several failures"]
fn trouble_shows_no_epochs_or_mirrors() {
    crate::backups::sites::run(3, &format!("{PREAMBLE}{TROUBLE}"));
}

#[test]
#[ignore = "long: waits until commands give up"]
fn a_command_names_a_majority_lost_midway() {
    crate::backups::sites::run(3, &format!("{PREAMBLE}{CUT_OFF}"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_restore_takes_the_listed_name() {
    run(AS_LISTED);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn slips_with_disks_get_help() {
    run(SLIPS);
}
