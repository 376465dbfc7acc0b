#!/usr/bin/env -S python3 -B
"""Renews the manual's pictures of the status page: `tests/pictures.py PULSAR`. It needs root and Chromium.

The charts show a real load and a real failure, so this takes about six minutes.
"""

import base64
import ctypes
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from chromium import Page

IMAGES = Path(__file__).resolve().parent.parent / "docs/images"
# The text of a wider picture would be too small in the column of a README.
WIDTH = 1240
# The script covers this directory in a mount namespace of its own, so that the pictures show no temporary path.
HOME = Path("/srv")
CLONE_NEWNS = 0x20000
WRITER = """while dd if=/dev/zero of=log bs=64k count=$((8 + $(date +%s) / 10 * 7 % 13)) conv=fsync,notrunc status=none; do
    dd if=log of=/dev/null bs=64k count=6 iflag=direct status=none; sleep 0.3
done"""
# A published picture should not name the drive of its author.
OMIT_DRIVES = """{
    const fetchWhole = fetch;
    window.fetch = async (...request) => {
        const text = await (await fetchWhole(...request)).text();
        return { json: () => JSON.parse(text, (key, value) => (key === "drive" ? {} : value)) };
    };
    new Promise((done) => setTimeout(done, 5000));
}"""


def dev(line, *more):
    command = [sys.argv[1], "dev", "--dir", cluster, *line.split(), *more]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


def fill():
    website = cluster / "n1/projects/website"
    website.mkdir(parents=True)
    dev("on 1 quota set --size 50M", website)
    (website / "video").write_bytes(b"v" * (32 << 20))
    dev("on 1 snapshot schedule dev --hourly 24 --daily 14")
    dev("on 1 replicate add dev", cluster.with_name("backup"))
    dev("on 1 volume create db --size 1G")
    dev("on 1 ha add worker --on n1,n3 --dir", cluster / "n1", "--", "sh", "-c", WRITER)


def upload(seconds):
    """Adds a file every ten seconds, so that the used space grows."""
    for _ in range(seconds // 10):
        (cluster / f"n3/upload-{time.monotonic_ns()}").write_bytes(b"u" * (4 << 20))
        time.sleep(10)


def save(page, name, last_part, scale=1):
    """Saves the page from its top to the end of one part."""
    height = page.run(f"document.querySelector('{last_part}').getBoundingClientRect().bottom") + 10
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": height, "scale": scale}
    picture = page.call("Page.captureScreenshot", clip=clip)
    (IMAGES / name).write_bytes(base64.b64decode(picture["data"]))
    print(IMAGES / name)


def take_pictures():
    with Page(json.loads(dev("on 1 status --json"))["page"]) as page:
        page.resize(WIDTH, height=2400)
        page.wait_for(problems="Nothing", filesystems="whole", services="running", quotas="dev")
        page.run(OMIT_DRIVES)
        dev("on 1 scrub start")
        upload(seconds=120)

        dev("kill 2")
        upload(seconds=60)
        page.wait_for(nodes="down since", answers="accepted?Yes", marks="node_down")
        save(page, "page-node-down.png", ".pair")

        dev("start 2")
        upload(seconds=100)
        page.wait_for(problems="Nothing")
        save(page, "page-answers.png", "#charts", scale=2)
        save(page, "page-healthy.png", "main")


if len(sys.argv) != 2:
    sys.exit(__doc__)
if ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
    sys.exit("cannot create a mount namespace; run this as root")
subprocess.run(["mount", "--make-rprivate", "/"], check=True)
with tempfile.TemporaryDirectory(prefix="", dir="/var/tmp") as scratch:
    subprocess.run(["mount", "--bind", scratch, HOME], check=True)
    cluster = HOME / "demo"
    try:
        dev("up")
        fill()
        take_pictures()
    finally:
        dev("down")
