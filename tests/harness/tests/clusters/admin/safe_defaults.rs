//! A command that somebody types without the manual reveals no secret, and destroys nothing. The
//! tests need root and /dev/fuse. `ci` runs them.

use crate::backups::sites::run;

const REFUSED: &str = r#"
refused() { why=$1; shift; if "$@" >said 2>&1; then exit 1; fi; grep -e "$why" said || { cat said; exit 1; }; }
"#;

fn script(lines: &str) {
    run(1, &format!("{REFUSED}{lines}"));
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn an_empty_file_prunes_nothing_unasked() {
    script(
        r#"
pulsar ha add web -- sleep 1000; echo '# failed' >empty
refused --yes pulsar apply --prune empty </dev/null; pulsar ha status web
pulsar apply --prune --yes empty; refused web pulsar ha status web
"#,
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_token_leaves_the_process_list() {
    script(
        r#"
token=$(pulsar token); pulsar dev --dir . pause 1
pulsar token revoke "$token" &
timeout 30 sh -c 'until grep -qszxE "[*]{100,}" /proc/[0-9]*/cmdline; do sleep 0.1; done' || is_late=1
echo "$token" >token; shown=$(grep -lsFf token /proc/[0-9]*/cmdline || true)
pulsar dev --dir . resume 1; wait $!
test -z "${is_late-}$shown"
"#,
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn a_repeated_join_spares_the_settings() {
    script(
        r#"
pulsar token >token; refused 'pulsard runs' pulsar init --listen 127.0.0.1:1 --state-dir other
refused 'pulsard runs' pulsar join --listen 127.0.0.1:1 --state-dir other <token; test -z "$(grep remove said)"
"#,
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn du_prints_no_control_character() {
    script(
        r#"
name=$(printf 'n1/a\033[31mb'); mkdir "$name"; pulsar quota set "$name"; touch "$name/file"
set +x; { pulsar du "$name"; pulsar du --scan n1; pulsar du "$name/file" || pulsar du "$name/none" || true; } >said 2>&1; set -x
test "$(grep -c 31mb said)" -ge 4; test -z "$(grep "$(printf '\033')" said)"
"#,
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn the_page_lists_mounts_of_directories() {
    script(
        r#"
mkdir n1/share part; pulsar mount dev:/share part; trap 'umount -l part' EXIT
page=$(pulsar status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["page"])')
timeout 30 sh -c "until curl --noproxy '*' -fsS ${page}page.json | grep -qF '$PWD/part'; do sleep 0.2; done"
"#,
    );
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn no_file_drops_a_password_unasked() {
    script(
        r#"
port=$(python3 -c 'import socket; free = socket.socket(); free.bind(("127.0.0.1", 0)); print(free.getsockname()[1])')
echo a-long-secret-password >password; pulsar kv add store --listen "$port" --password-file password
pulsar apply --print | grep -v password >open; refused --no-password pulsar apply open
pulsar apply open --no-password; pulsar apply open
"#,
    );
}
