//! `pulsar history`, and the samples for the charts of the page. The tests need root and /dev/fuse.

const PREAMBLE: &str = r#"
on() { node=$1; shift; "$program" --config "state/n$node/pulsar.toml" "$@"; }
dev() { "$program" dev --dir . "$@"; }
soon() { for try in $(seq 300); do if eval "$1"; then return; fi; sleep 0.2; done; echo "TIME LIMIT: $*" >&2; on 1 history; exit 1; }
lacks() { if grep -r -e "$@"; then exit 1; fi; }
fetch() { curl --noproxy '*' -fsS "$(on $1 status | sed -n 's/^status page: //p')$2"; }
charts() { fetch $1 charts.json | python3 -c "import json, sys; data = json.load(sys.stdin); sys.exit(not ($2))"; }
"#;

const COMMANDS: &str = r#"
soon 'on 3 history | grep " n1 .* init .*--cluster dev"'
soon 'on 1 history | grep " n2 .* join .*--token-file [*][*][*]"'

SUDO_USER=anna on 2 snapshot create dev monday
if on 3 fs delete missing --yes; then exit 1; fi
token=$(on 1 token); on 1 token revoke "$token"
on 1 fs delete dev --dry-run || true
soon 'on 1 history | grep " n2  anna  *snapshot create dev monday$"'
soon 'on 1 history | grep " n3 .* fs delete missing --yes  .failed.$"'
on 1 history > said; grep 'token revoke [*][*][*]$' said; lacks 'dry-run\|  history' said
on 1 history --since yesterday | grep monday; on 1 history --since '9999-01-01 9:00' > said; lacks . said
test "$(on 2 history -n 2 | wc -l)" = 2

# This command waits for its stream.
mkfifo stream; "$program" receive "$PWD/copy" <> stream & waiting=$!
soon 'on 1 history | grep "receive .*/copy  .running.$"'
kill $waiting; soon 'on 1 history | grep "receive .*/copy  .interrupted.$"'

# Nobody serves this mount, so each access to it hangs.
(
    exec 9<> /dev/fuse
    mount -cin -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0 hang "$PWD/state/n3/control.commands"
    timeout 30 "$program" --config state/n3/pulsar.toml snapshot create dev tuesday 9>&- > said || true
    timeout 30 "$program" --config state/n3/pulsar.toml history 9>&- 2> warned || true
    umount -cinl "$PWD/state/n3/control.commands"
)
grep tuesday said; grep 'newest commands of this node may be missing.*does not answer' warned

# An unreadable record hides no other one, and a damaged one leaves a mark.
mkdir state/n3/control.commands/1; echo '{' > damaged; mv damaged state/n3/control.commands/2
soon 'on 3 history 2> warned | grep "record is damaged" && grep "missing: cannot use .*/1: Is a dir" warned'
soon 'on 1 history 2>&1 | grep "may be missing: n3$"'
rmdir state/n3/control.commands/1; soon 'on 3 history 2> warned && ! grep missing warned'
"#;

/// The copies in memory go, as they do when all machines restart.
const LOSSES: &str = r#"
soon 'grep -q monday state/n1/data/history.json'
dev kill 2
on 1 history 2> warned | grep 'anna.*monday'; grep 'may be missing: n2$' warned
soon 'on 1 history | grep "began: node n2 .* is down  .node_down.$"'

dev kill 3; on 1 allow --none; on 1 history | grep 'allow --none$'
soon 'on 1 history | grep "began: node n1 cannot reach .*cut_off"'
dev stop 1; rm -r state/n?/control.spare/history.json state/n2/data/history.json
dev start; soon 'on 2 history | grep "allow --none$"'; on 2 history | grep 'anna.*monday'
soon 'on 2 history | grep "ended: node n2 .* is down"'
soon 'on 2 history | grep "ended: node n1 cannot reach"'
test "$(on 3 history | grep -c 'node n2 .* is down')" = 2
charts 3 'any(span["problem"]["code"] == "node_down" and span["ended_s"] for span in data["problems"])'

lacks "$token" state/n?/data/history.json
test "$(stat -c %a state/n1/data/history.json state/n1/control.commands | xargs)" = '600 700'
cp "$program" for-all; chmod 755 for-all
setpriv --reuid 1 --regid 1 --clear-groups ./for-all history 2>&1 | grep 'try with sudo'
fetch 1 page.json > said; fetch 1 charts.json >> said; lacks 'anna\|revoke' said
"#;

/// One process does all the polling, because each start of Python or `pulsar` takes long.
const CHARTS: &str = r#"
cat > await.py <<'END'
import json, os, sys, time, urllib.request
page, condition, *files = sys.argv[1:]
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
for _ in range(60):
    for name in files:
        with open(name, "wb", buffering=0) as file:
            file.write(bytes(1 << 16))
            os.fsync(file.fileno())
    data = json.load(opener.open(page + "charts.json"))
    if eval(condition):
        sys.exit()
    time.sleep(1)
sys.exit(f"TIME LIMIT: {condition}: {data}")
END
await() { python3 await.py "$(on 1 status | sed -n 's/^status page: //p')" "$@"; }

has_load='any(s["written_bytes_s"] and s["fsync_p99_us"] for line in data["hour"] for _, s in line)'
await "$has_load" n2/file; await 'data["space"]'
fetch 1 page.json | grep -o '"dir":"[^"]*/n2","fs":"dev"[^}]*"node":"n2"'

dev stop 1; rm state/n1/control.spare/charts.json; dev start 1
charts 1 "$has_load"
await 'len(data["hour"]) == 2'

# The daemons have sampled the space and the problems meanwhile.
idle_s() { on 1 disk list --json | grep -o 'idle_s.: [0-9]*' | cut -d ' ' -f 2 | sort -n | head -n 1; }
for try in $(seq 20); do if test "$(idle_s)" -ge 12; then exit; fi; sleep 3; done
echo 'TIME LIMIT: the disks are never idle' >&2; exit 1
"#;

fn run(nodes: usize, script: &str) {
    crate::backups::sites::run(nodes, &format!("{PREAMBLE}{script}"));
}

#[test]
#[ignore = "long: a further case"]
fn commands_outlive_nodes_without_their_secrets() {
    run(3, &format!("{COMMANDS}{LOSSES}"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn charts_cover_the_cluster_and_survive() {
    run(3, CHARTS);
}
