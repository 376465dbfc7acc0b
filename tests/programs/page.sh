#!/bin/bash
# Shows the status page of a cluster in Chromium, at 400 and 1,600 pixels: `PULSAR=PROGRAM page.sh DIR1`.
# needs: chromium python3
set -euo pipefail
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
on() { "$PULSAR" dev --dir "$(dirname "$mount")" on 1 "$@"; }
mount=$1

on quota set dev --user 7 --size 1M
mkdir -m 755 "$mount/projects"
on quota set "$mount/projects" --files 1
on replicate add dev "$scratch/copy"
on snapshot create dev one
on volume create dev:db --size 1M
address=$(on status --json | grep -oP '"page": *"\K[^"]+')
PYTHONPATH=$(dirname "$0")/.. python3 -B - "$address" <<'END'
import sys
from chromium import Page

def check(**parts):
    """Waits until each part shows its text. Then no element may be wider than its place."""
    page.wait_for(**parts)
    for width in 400, 1600:
        page.resize(width)
        cut = page.run("""[...document.querySelectorAll("*")]
            .filter((part) => part.scrollWidth > part.clientWidth + 1).map((part) => part.innerText.slice(0, 20))""")
        assert cut == [] and page.run("innerWidth") == width, f"at {width} pixels, these parts overflow: {cut}"

with Page(sys.argv[1]) as page:
    check(nodes="n2up", filesystems="/copy", quotas="Above 90 %", volumes="db")
    check(nodes="Version", problems="a quota in file system dev is full")
    check(mounts="n2", disks="Last scrub", used="dev", throughput="B/s")
    page.run("""fetch("page.json").then((reply) => reply.text()).then((real) => {
        const isName = (key, value) => /^(cluster|name|node|path|target|text|plain_text)$/.test(key) && typeof value === "string";
        const hostile = JSON.parse(real, (key, value) => (isName(key, value) ? "<img>" + "W".repeat(200) : value));
        hostile.status.volumes = Array(1000).fill(hostile.status.volumes[0]);
        hostile.status.filesystems.push({ ...hostile.status.filesystems[0], name: "dev" });
        hostile.status.problems.push({ level: "bad", what: "dev has lost blocks", action: "wait; d3 may have them" });
        const span = (code, ended_s) => ({ problem: { code, subject: {}, level: "bad" }, began_s: 0, ended_s });
        const problems = [span("disk_faulted", null), ...Array(9).fill(span("node_down", 60))];
        const replies = { "page.json": hostile, "charts.json": { now_s: 600, hour: [], day: [], space: [], problems } };
        window.fetch = async (path) => ({ json: () => replies[path] });
    })""")
    check(nodes="<img>W", filesystems="<img>W", volumes="<img>W", mounts="<img>W")
    page.run('document.getElementById("day").click()')
    check(problems="dev has lost blocksWait.d3 may", marks="disk_faulted Jan 1, 00:00 UTC, still lasts")
END
