//! `pulsar alert`, and the events of problems, with a mail sink and a webhook server on loopback.
//! The tests need root and /dev/fuse.

use harness::cluster::{Options, RealCluster, sh};
use std::fs::OpenOptions;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};

/// `subjects` lists the mails without the tests, and `told N TEXT` waits for mail number N.
/// `news LABEL CODE FILE` counts the paragraphs that tell of a code.
const PREAMBLE: &str = r#"
export PATH="$PWD/bin:$PATH" no_proxy='*' NO_COLOR=1
on() { node=$1; shift; "$program" --config "state/n$node/pulsar.toml" "$@"; }
dev() { "$program" dev --dir . "$@"; }
soon() { for try in $(seq 200); do if eval "$1"; then return; fi; sleep 0.5; done; echo "TIME LIMIT: $*" >&2; cat mails; on 1 status; exit 1; }
lacks() { if grep -r -e "$@"; then exit 1; fi; }
subjects() { grep '^Subject' mails | grep -v 'test from' || true; }
told() { soon "subjects | sed -n $1p | grep ." && subjects | sed -n $1p | grep -E -e "$2" || { cat mails; exit 1; }; }
news() { awk -v RS= "/^$1.*$2/ { count++ } END { print count + 0 }" "$3"; }
count() { test "$(grep -c -e "$2" "$3")" = $1 || { cat "$3"; exit 1; }; }
"#;

/// The daemons must start again to find this `sendmail`.
const SET_UP: &str = r#"
mkdir bin; touch mails events
printf '#!/bin/sh\nmail=$(cat); printf "%%s\\n\\n" "$mail" >> %s/mails\n' "$PWD" > bin/sendmail; chmod 755 bin/sendmail
mkdir -m 755 state/n1/hooks.d
printf '#!/bin/sh\necho "$PULSAR_KIND $PULSAR_BAD $PULSAR_CODE" >> %s/events\n' "$PWD" > state/n1/hooks.d/log; chmod 755 state/n1/hooks.d/log
dev stop $(seq $nodes); dev start; test $nodes = 1 || soon 'on 1 status -x'
on 1 alert add mailto:root
echo "$url/secret-topic" | on $((nodes / 2 + 1)) alert add -
"#;

const COMMANDS: &str = r#"
on 3 alert add "$url/secret-json" --format json; on 3 alert add "$url/secret-ping" --ping
on 1 alert add mailto:root | grep already
if on 1 alert add mailto:-oQ || on 1 alert add file:///etc || on 1 alert mute no_such_code; then exit 1; fi
if on 1 alert mute fs_full dve 2> said; then exit 1; fi; grep 'd1, d2, d3, dev, n1, n2, n3' said
on 1 alert test > said; count 12 'delivered\|handed' said; count 3 'Subject.*test from' mails

on 1 alert add "$url/secret-flaky"
if on 2 alert test > said; then exit 1; fi; count 3 'FAILED.*status 503' said
on 1 status | grep 'status 503 (on n1, n2, n3).*alert_failing'; on 1 status -x
on 1 alert add "$url/secret-hang"; on 1 alert mute alerts_undelivered

printf '#!/bin/sh\r\n' > state/n2/hooks.d.crlf; mkdir -m 755 state/n2/hooks.d
install -m 755 state/n2/hooks.d.crlf state/n2/hooks.d/crlf; install -m 644 bin/sendmail state/n2/hooks.d/plain
on 1 alert mute quota_full dev; mkdir n1/limited; on 1 quota set ./n1/limited --size 1M
if dd if=/dev/zero of=n1/limited/file bs=4k count=999 conv=fsync; then exit 1; fi
on 1 timings patient
"#;

/// The mute keeps the quota out of the mails, and a server that hangs holds up no other.
const NODE_DOWN: &str = r#"
soon 'on 1 status | grep quota_full'
soon 'on 1 status > said; grep "CRLF.*(on n2)" said && grep "plain.*not executable" said'
dev kill 3; told 1 'node n3 .* is down$'; grep '^To do: start pulsard' mails
soon 'grep node_down secret-hang'; cat /proc/[0-9]*/cmdline > commands 2> /dev/null || true; lacks "$url/secre[t]" commands
touch recovered; for hook in topic json flaky; do soon "grep node_down secret-$hook"; done
"#;

const NODE_BACK: &str = r#"
soon 'grep "problem_began 1 node_down" events && grep "problem_began 1 quota_full" events'
on 1 restart; on 2 restart; dev start 3
told 2 'resolved: node n3'; soon 'grep "problem_ended 0 node_down" events'
test "$(subjects | wc -l)" = 2; count 1 'problem_began 1 node_down' events
for hook in topic json flaky; do soon "grep RESOLVED secret-$hook"; count 1 'PROBLEM: ' secret-$hook; done
grep '^{"text":"\[Pulsar dev\] node n3' secret-json; grep '^GET' secret-ping
on 1 events > said; lacks 'timings have changed' said

on 1 doctor --output report; on 1 history >> report; on 1 status --json >> report
curl -fsS "$(on 1 status | sed -n 's/^status page: //p')page.json" >> report
lacks secret- report $(find state -name '*.log'); test "$(stat -c %a state/n3/data/alerts.json)" = 600
if setpriv --reuid 1 --regid 1 --clear-groups "$program" --config state/n1/pulsar.toml alert list; then exit 1; fi
on 3 alert remove "$url/secret-hang"; on 1 alert list > said; lacks hang said; grep 'muted: quota_full dev' said
"#;

/// The kernel holds up the start of a program while somebody has a lease on its file.
const START_HANGS: &str = r#"
python3 -c '
import fcntl, signal, subprocess, sys
signal.signal(signal.SIGIO, signal.SIG_IGN)
file = open("bin/sendmail")
fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
subprocess.run(sys.argv[1:])' "$program" --config state/n1/pulsar.toml alert test > said
count 3 'sendmail has not finished within 20 s' said; count 3 'delivered' said
"#;

/// No node is left from which the others could fetch the destinations.
const DAMAGED: &str = r#"
dev stop 1 2 3; rm state/n?/control.spare/alerts.json
for node in 1 2 3; do echo "{\"cluster\": \"$url/secret-topic\"}" > state/n$node/data/alerts.json; done
dev start; soon 'on 1 status | grep "no alerts are sent.*alert_failing"'; lacks secret- $(find state -name '*.log')
on 1 alert add mailto:root; soon '! on 1 status | grep alert_failing'
on 1 alert mute all; on 1 alert test | grep 'muted: all'
"#;

const REMOVED: &str = r#"
on 3 alert add "$url/secret-topic"; soon 'grep -q secret- state/n3/control.spare/alerts.json'
umount n3; on 1 node remove n3 --yes; soon '! test -e state/n3/data/pulsard.pid'
lacks secret- state/n3/data state/n3/control.spare
"#;

/// libfaketime shifts the wall clock by the seconds in the file `clock`. It begins at a full hour,
/// so that the sample of the filled file system replaces the earlier ones.
const NEXT_DAY: &str = r#"
boot() {
    LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME_CACHE_DURATION=1 FAKETIME_TIMESTAMP_FILE=$PWD/clock \
        FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 "$program" dev --dir . start 1
}
ahead_s=$((3600 - $(date +%s) % 3600)); echo +$ahead_s > clock
dev stop 1; rm -f state/n1/*/charts.json; boot; on 1 restart; on 1 restart
crash() { dev crash 1; boot; soon "grep count.:$1 state/n1/control.spare/crashes.json"; }
crash 1; crash 2; on 1 status > said; lacks daemon_crashing said
crash 3; told 1 'pulsard has crashed 3 times within .* .on n1.$'
soon 'grep -q daemon_crashing state/n1/control.spare/alerts.json'
crash 4; on 1 status | grep '^note: pulsard has crashed 4 times'

fallocate -l $(($(stat -f -c %a n1) * 4096 - 18 * 1048576)) n1/filler; sync n1/filler
told 2 'file system dev'; on 1 status > said; lacks recent said
soon 'grep -Eq "month[^0-9]*[0-9]+,[0-9]{9}" state/n1/control.spare/charts.json'
echo +$((ahead_s + 86500)) > clock.new; mv clock.new clock; told 3 'still: '
"#;

/// The file system has grown by 4 MiB in one day, and has 14 MiB left.
const FORECAST: &str = r#"
fallocate -l 4M n1/more; sync n1/more
soon 'on 1 status | grep "pace of [34].[0-9] MiB a day, that lasts about 3 days"'
told 4 'resolved: pulsard has crashed'; count 1 '^STILL A PROBLEM: file system dev' mails
"#;

/// The first volume stays full. The flaky server refuses each alert meanwhile.
const FIRST_VOLUME: &str = r#"
on 1 alert add "$url/secret-flaky"
for name in cache muted db; do on 1 volume create $name --size 2M; done; soon 'on 1 alert mute quota_full muted'
if dd if=/dev/zero of="$(on 1 volume path cache)/file" bs=4k count=999 conv=fsync; then exit 1; fi
told 1 'volume cache is full'
"#;

const SECOND_VOLUME: &str = r#"
for name in muted db; do if dd if=/dev/zero of="$(on 1 volume path $name)/file" bs=4k count=999 conv=fsync; then exit 1; fi; done
soon 'grep "^PROBLEM: volume db is full" mails'; lacks muted mails
"#;

const UNDELIVERED: &str = r#"
soon 'grep "^PROBLEM: the deliveries to webhook .* keep failing" mails'
touch recovered; on 1 alert test; soon '! on 1 status | grep alerts_undelivered'
"#;

/// Each kind of name has the word `hush`. The user 54321 has the limit 7340032.
const PLANT_SECRETS: &str = r#"
chmod 755 .; install "$program" for-all; on 1 alert add "$url/with-names" --with-names
mkdir -m 700 n1/hr; for dir in quota scope gone service copy; do mkdir n1/hr/hush-$dir; done
for dir in scope gone; do on 1 quota set n1/hr/hush-$dir; on 1 snapshot schedule dev --path /hr/hush-$dir --hourly 3; done
sleep 1; on 1 snapshot create dev --path /hr/hush-scope
on 1 snapshot delete dev "$(basename "$(dirname "$(dirname n1/.snapshots/*/hr/hush-gone)")")"; rmdir n1/hr/hush-gone

on 1 quota set n1/hr/hush-quota --size 1M; on 1 quota set dev --user 54321 --size 7M
if dd if=/dev/zero of=n1/hr/hush-quota/hush-file bs=4k count=999 conv=fsync; then exit 1; fi
install -o 54321 /dev/null n1/hr/hush-diary; if dd if=/dev/zero of=n1/hr/hush-diary bs=64k count=999 conv=fsync; then exit 1; fi

on 1 ha add job --dir "$PWD/n1/hr/hush-service" --env KEY=hush-value -- ./hush-program hush-argument || true
cat > bin/hush-ssh <<END
#!/bin/sh
if test -e '$PWD/unreachable'; then echo hush-error >&2; exit 1; fi
until [ "\$1" = -- ]; do shift; done; shift 2; PULSAR_CONFIG='$PWD/state/n1/pulsar.toml' exec sh -c "\$*"
END
chmod 755 bin/hush-ssh; mkdir copy
on 1 replicate add dev "ssh://site$PWD/copy" --ssh "$PWD/bin/hush-ssh" --remote-program "$program" --dir /hr/hush-copy
touch unreachable; soon '! on 1 replicate run dev'
"#;

const AWAIT_SECRETS: &str = r#"
for code in quota_full snapshots_paused service_ replica_lags; do soon "grep $code mails && grep $code secret-topic"; done
for name in hush-quota user:54321 hush-gone; do soon "grep $name with-names"; done
"#;

const SEARCH_SECRETS: &str = r#"
user() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
for line in status 'status --json' 'fs list --json' 'quota list --json'; do user ./for-all --config state/n1/pulsar.toml $line || true; done > public 2>&1
page=$(on 1 status | sed -n 's/^status page: //p'); curl -fsS "${page}page.json" "${page}charts.json" "${page}metrics" >> public
user ls -R n1/.snapshots >> public 2>&1 || true; grep snapshots_paused public; grep pulsar_quotas_full public
lacks hush public mails secret-topic; lacks 'user.\{1,2\}54321' -e 'limit_bytes.:7340032' -e 'kind="user"' public mails secret-topic
on 1 status --json > said; for name in scope gone service; do grep hush-$name said; done
"#;

const SERVICE: &str = "on 1 ha add job --on n1,n2 -- sleep 1000";

/// Each spell is too short for an alert, but the daemons have it in at least one report.
const SPELLS: &str = r#"
for spell in 1 2 3 4; do on 1 ha maintenance job; sleep 7; on 1 ha maintenance job --cancel; sleep 7; done
"#;

const RESTARTS: &str = r#"
told 1 'service job is in maintenance'; tr -d '\n' < mails | tr -s ' ' | grep 'keeps coming back'
for round in 1 2; do for node in 1 2 3; do dev stop $node; dev start $node; soon 'on 1 status -x'; on $node restart; done; done
sleep 10; test "$(subjects | wc -l)" = 1
"#;

const CRASHES: &str = r#"
for crash in 1 2 3 4; do dev crash 3; dev start 3; sleep 15; done
told 2 'pulsard has crashed 3 times within .* .on n3.$'; test "$(subjects | wc -l)" = 2
"#;

const DISK_DIES: &str = r#"
truncate -s 0 state/n2/disk.img; dd if=/dev/zero of=n1/file bs=1M count=100 conv=fsync; on 2 status --probe; rm n1/file
told 1 'disk d2 on node n2 failed'
"#;

const DISK_REPLACED: &str = r#"
on 2 disk replace d2 "$PWD/state/n2/new.img" --size 1G --sparse; told 2 'resolved: disk d2'
"#;

/// The file system takes the whole pool, so the cluster could not heal either.
const FILLS: &str = r#"
on 1 alert mute heal_lacks_space
echo thesis > n1/old; on 1 snapshot create dev monday
if dd if=/dev/zero of=n1/filler bs=1M; then exit 1; fi
soon 'grep fs_full mails'; grep '^To do: remove files' mails; tr -d '\n' < mails | tr -s ' ' | grep 'all snapshots hold [0-9.]* [KB]'
if on 1 status -x > said; then exit 1; else test $? = 1; fi; grep 'writes accepted.*dev is full' said
"#;

const EMPTIED: &str = r#"
rm n1/filler; soon 'test "$(news RESOLVED fs_full mails)$(news RESOLVED fs_filling mails)" = 11'; subjects | wc -l > before
"#;

const REBOOT: &str = r#"
dev stop 3; told $(($(cat before) + 1)) 'dev. node n3 .* is down$'; dev start 3
"#;

const REBOOTED: &str = r#"
told $(($(cat before) + 2)) 'resolved: node n3'
"#;

const POWER_LOSS: &str = r#"
dev kill 2 3; told $(($(cat before) + 3)) 'node n1 cannot reach'; dev start 2 3
"#;

const POWER_BACK: &str = r#"
told $(($(cat before) + 4)) 'resolved: node n1 cannot reach'
"#;

/// Two problems can share a message to only one of the destinations, so this counts problems.
const QUIET: &str = r#"
sleep 45; test "$(subjects | wc -l)" = $(($(cat before) + 4)); test "$(cat before)" -le 6
for file in mails secret-topic; do
    tr -d '\r' < $file > paragraphs; grep -v fs_filling $file > others; count 4 '^PROBLEM' others; count 4 '^RESOLVED' others
    test "$(news PROBLEM fs_filling paragraphs)$(news RESOLVED fs_filling paragraphs)" = 11
done
for code in disk_faulted fs_filling fs_full node_down cut_off; do count 1 "began 1 $code" events; count 1 "ended 0 $code" events; done
"#;

/// Appends a request to the file that has the name of its path. One path never answers, and one
/// fails until there is a file `recovered`.
fn answer(mut stream: TcpStream, dir: &Path) -> io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") && reader.read_line(&mut request)? > 0 {}
    let length = |line: &str| line.strip_prefix("Content-Length: ")?.parse().ok();
    let body_bytes = request.lines().find_map(length).unwrap_or(0);
    (&mut reader)
        .take(body_bytes)
        .read_to_string(&mut request)?;

    let name = request.split(['/', ' ']).nth(2).unwrap_or_default();
    if name == "secret-flaky" && !dir.join("recovered").exists() {
        return stream.write_all(b"HTTP/1.0 503 Later\r\n\r\n");
    }
    let mut options = OpenOptions::new();
    let mut file = options.create(true).append(true).open(dir.join(name))?;
    file.write_all(format!("{request}\n").as_bytes())?;
    if name == "secret-hang" {
        return reader.read_line(&mut String::new()).map(drop);
    }
    stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n")
}

/// Returns the URL of a new server.
fn serve(dir: PathBuf) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let dir = dir.clone();
            std::thread::spawn(move || answer(stream, &dir));
        }
    });
    url
}

fn run(steps: &[&str]) {
    run_on(&Options::default(), steps);
}

/// Each step has a time limit of its own.
fn run_on(options: &Options, steps: &[&str]) {
    let cluster = RealCluster::up(options);
    let nodes = options.nodes;
    let dir = cluster.dir();
    let url = serve(dir.into());
    let program = cluster.program().display();
    for step in [SET_UP].iter().chain(steps) {
        let script = format!("program='{program}'; nodes={nodes}; url={url}{PREAMBLE}{step}");
        std::fs::write(dir.join("script"), script).expect("a script");
        sh(dir, "sh -eux script");
    }
    println!("{}", sh(dir, "cat mails secret-topic"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_problem_is_told_once_everywhere() {
    run(&[COMMANDS, NODE_DOWN, NODE_BACK]);
}

#[test]
#[ignore = "long: a further case"]
fn alerts_never_stop_in_silence() {
    run(&[START_HANGS, DAMAGED, REMOVED]);
}

#[test]
#[ignore = "long: a further case"]
fn crashes_repeats_and_forecasts_are_told() {
    let options = Options {
        nodes: 1,
        disk_size: "300M",
        ..Options::default()
    };
    run_on(&options, &[NEXT_DAY, FORECAST]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn second_volumes_and_dead_destinations_are_told() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    run_on(&options, &[FIRST_VOLUME, SECOND_VOLUME, UNDELIVERED]);
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_public_output_has_a_secret() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    run_on(&options, &[PLANT_SECRETS, AWAIT_SECRETS, SEARCH_SECRETS]);
}

#[test]
#[ignore = "long: takes four minutes"]
fn only_recurring_troubles_are_told() {
    run(&[SERVICE, SPELLS, SPELLS, RESTARTS, CRASHES]);
}

#[test]
#[ignore = "long: takes five minutes"]
fn a_bad_week_has_few_messages() {
    run(&[
        DISK_DIES,
        DISK_REPLACED,
        FILLS,
        EMPTIED,
        REBOOT,
        REBOOTED,
        POWER_LOSS,
        POWER_BACK,
        QUIET,
    ]);
}
