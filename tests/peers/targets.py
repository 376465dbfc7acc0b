"""Holds the results of compare.py to the targets of the next release, and to the last release. The manual does not show these tables."""

from collections import namedtuple

import databases
import files
import guests
from databases import ANYWHERE, AS_SERVICE, IN_VOLUME
from report import HEADINGS, markdown, marks_of, short, two_digits

FASTEST_RIVAL = "the fastest rival"
RIVALS = ["glusterfs", "ceph", "moosefs"]
# A job may fall to this share of the last release's rate.
UNCHANGED = 0.95

# Pulsar's rate in a row, divided by that of `base`, should reach `least`.
Target = namedtuple("Target", "table row base least")
TARGETS = [
    Target("databases", databases.CACHED_READS + IN_VOLUME, FASTEST_RIVAL, 0.85),
    Target("databases", databases.SELECTS + AS_SERVICE, "previous", 2),
    Target("databases", databases.TPC_B + AS_SERVICE, "previous", UNCHANGED),
    *(Target("databases", f"SQLite: commit{place}", "previous", UNCHANGED) for place in (ANYWHERE, IN_VOLUME)),
    Target("databases", "SQLite in WAL mode: commit", "previous", UNCHANGED),
    *(Target("images", row + IN_VOLUME, "previous", UNCHANGED) for row in databases.IMAGE_ROWS.values()),
    Target("ssd", guests.JOBS["sync-writes"].title, "bare", 0.8),
    Target("ssd", guests.JOBS["stream-read"].title, "ceph", 1.3),
    Target("everyday", files.REMOVAL, "previous", 1.1),
]


def base_of(table, target):
    """The fastest rival is unknown while one of them has no result."""
    if target.base != FASTEST_RIVAL:
        return target.base
    if not all(table.cell(target.row, system) for system in RIVALS):
        return None
    return max(RIVALS, key=lambda system: table.cell(target.row, system)["rate"])


def with_rounds(cell):
    return f"{short(cell['rate'])}{marks_of(cell)} ({short(cell['slowest'])} to {short(cell['fastest'])})" if cell else "no result"


def compared(name, table, row, base):
    """The cells that both tables have."""
    ratio = table.ratio(row, base)
    texts = [with_rounds(table.cell(row, system)) for system in ("pulsar", base)]
    return [f"{row} ({HEADINGS[name]})", *texts, two_digits(ratio) if ratio else "none"]


def verdict(table, row, base, least):
    ratio = table.ratio(row, base)
    if not ratio:
        return "unknown"
    # The printed ratio is rounded, and may look as if it had reached the target.
    return "met" if ratio >= least else f"MISSED with {ratio:.3f}"


def change(table, row):
    """The noise is the spread of the rounds, so a job is worse only if none of its rounds reaches one of the last release."""
    ours, theirs = table.cell(row, "pulsar"), table.cell(row, "previous")
    if ours["rate"] >= UNCHANGED * theirs["rate"]:
        return "no worse"
    return "within the noise" if ours["fastest"] >= theirs["slowest"] else "WORSE"


def text(tables):
    rows = []
    for target in TARGETS:
        table = tables[target.table]
        base = base_of(table, target)
        judged = [table.titles.get(base, target.base), f"{target.least}", verdict(table, target.row, base, target.least)]
        rows.append(compared(target.table, table, target.row, base) + judged)
    targets = markdown(["job", "Pulsar", "its base", "ratio", "the base is", "target", "verdict"], rows)

    rows = []
    for name, table in tables.items():
        for row, cells in table.rows.items():
            if "pulsar" in cells and "previous" in cells:
                rows.append([*compared(name, table, row, "previous"), change(table, row)])
    changes = markdown(["job", "Pulsar", "the last release", "ratio", "verdict"], rows)
    opening = "Each rate is a median, with the slowest and the fastest round in parentheses."
    return f"# Targets\n\n{opening}\n\n{targets}\n\n## Each job beside the last release\n\n{changes}\n"
