//! A replication whose link stalls. The test needs root and /dev/fuse. `ci` runs it.

/// The second stand-in for ssh takes no stream while the file `stall` exists.
const STALLED_LINK: &str = r#"
soon() { for try in $(seq 300); do if eval "$1"; then return; fi; sleep 0.3; done; echo "TIME LIMIT: $*" >&2; exit 1; }
status() { pulsar --config state/n2/pulsar.toml replicate status "$@"; }
cat >stalling <<END
#!/bin/sh
case "\$*" in *--state*) ;; *) if [ -e '$PWD/stall' ]; then exec sleep 300; fi; esac
exec '$PWD/ssh' "\$@"
END
chmod +x stalling; there="b:$PWD/copy"
pulsar replicate add dev "$there" --every 1h --ssh "$PWD/stalling"; pulsar replicate run dev
soon '! status | grep "a run on"'

: Another node shows the run, and then its stall.
head -c 4M /dev/urandom >n1/file; touch stall
pulsar replicate run dev 2>said & run=$!
soon 'status | grep "a run on n1 began"'
soon 'status | grep "has stalled for .*: it waits for the link or the target"'
status --json | grep '"stalled_s": [0-9]'

: Another route ends it.
pulsar replicate add dev "$there" --ssh "$PWD/ssh"
soon 'grep "another route" said'; if wait $run; then exit 1; fi
pulsar replicate run dev; cmp n1/file copy/file
"#;

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_status_shows_a_stalled_run() {
    super::sites::run(2, STALLED_LINK);
}
