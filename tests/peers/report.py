"""Turns the results of compare.py into the tables and plots of the manual. Each ratio is Pulsar's rate divided by another system's."""

import math
import re
import textwrap
from html import escape
from pathlib import Path
from string import Template

import databases
import files
import guests
import solo
from systems import Failure

COLUMNS = 140
MARKS = {
    "°": "The system answered writes from memory, before any disk could have had them. The time includes the job's last `fsync`.",
    "†": "The system skipped flushes, so even its synced writes were not durable.",
    "‡": "A cache served over a tenth of the reads.",
    "§": f"The processors were over {guests.BUSY_SHARE_MAX * 100:.0f} % busy, so they may have limited the rate.",
    "¶": "This is the rate of the servers' own, older ceph-fuse with libfuse 2, which was faster in this job.",
    "◊": f"Single calls waited for over {files.STALL_MS / 1000:.0f} s, and we do not know why. Such a rate gets no ratio.",
    "✗": "The system gave wrong results in this job, such as old or lost data.",
}
# The sections of pages.txt that each page has.
PAGES = {"README.md": ["speed"], "docs/start/comparison.md": ["score"], "docs/reference/benchmarks.md": ["conditions", "comparison", "solo"]}
PLOTS = {"guests": ["ssd", "hdd"], "speed": ["everyday", "databases"], "sharing": ["deployments", "sharing"]}
HEADINGS = {
    "ssd": f"disks that take {guests.SSD_CALL_MS} ms",
    "hdd": "simulated HDDs",
    "everyday": "disks in RAM, no delay",
    "databases": "databases, disks in RAM",
    "images": "disks in RAM",
    "deployments": f"another node's tree, round trip of {files.ROUND_TRIP_MS} ms",
    "sharing": f"shared files, round trip of {files.ROUND_TRIP_MS} ms",
}
SOLO_HEADS = {
    "pauses": ["fault", "median pause", "longest pause"],
    "failover": ["fault", "system", "median", "longest", "rounds with two owners"],
    "fronts": ["job", "HDDs alone", "with the SSD"],
}
# The README's words for some rows. They include the weak ones.
HEADLINES = [
    ("MB written to a large file, with `fsync`", "everyday", "write 1 MiB blocks, then fsync"),
    ("small files created with `fsync`", "everyday", "create a file of 4 KiB + fsync + fsync of its directory"),
    ("files that `tar x` unpacks on one node", "everyday", "source tree: tar x"),
    (f"files that `rsync` replaces in another node's tree, at a round trip of {files.ROUND_TRIP_MS} ms", "deployments", "rsync of changed files"),
    ("files that two nodes create in turns", "everyday", "two nodes: create in one directory, in strict turns"),
    ("cached random reads of a file that is open for writing", "databases", databases.CACHED_READS),
    ("the same in an exclusive volume", "databases", databases.CACHED_READS + databases.IN_VOLUME),
]
SYNCED_ROW = re.compile(r"fsync|commit|TPC-B|queue")
SYNC_WRITES = guests.JOBS["sync-writes"].title


class Table:
    def __init__(self, systems):
        # Those with a column. The last release has only cells.
        self.systems = systems
        self.titles = {system: system for system in systems}
        # The cell of each system, by the row's title.
        self.rows = {}

    def add(self, system, title, cells):
        self.titles[system] = title
        for row, cell in cells.items():
            self.rows.setdefault(row, {})[system] = cell

    def take_faster(self, system, cells, mark):
        """Lets another client of a system replace the cells in which it is faster."""
        for row, cell in cells.items():
            known = self.cell(row, system)
            if known and cell["rate"] > known["rate"]:
                self.rows[row][system] = cell | {"marks": cell["marks"] + mark}

    def cell(self, row, system):
        return self.rows.get(row, {}).get(system)

    def heads(self):
        return [self.titles[system] for system in self.systems]

    def ratio(self, row, system):
        ours, theirs = self.cell(row, "pulsar"), self.cell(row, system)
        if system == "pulsar" or not is_comparable(ours) or not is_comparable(theirs):
            return None
        return ours["rate"] / theirs["rate"]


def is_comparable(cell):
    return bool(cell and cell["rate"] and "◊" not in cell["marks"])


def two_digits(ratio):
    """Runs vary by a third, so further digits would only be noise."""
    rounded = float(f"{ratio:.2g}")
    return f"{rounded:,.{max(1 - math.floor(math.log10(rounded)), 0)}f}"


def short(value):
    if value >= 99.95:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 9.995 else f"{value:.2f}"


def marks_of(cell):
    return "".join(mark for mark in MARKS if mark in cell["marks"])


def markdown(head, rows):
    lines = [f"| {' | '.join(cells)} |" for cells in [head, *rows]]
    lines.insert(1, "|---" * len(head) + "|")
    return "\n".join(lines)


def legend(text, marks=MARKS):
    return "\n".join(f"- {mark} {meaning}" for mark, meaning in marks.items() if mark in text)


def spread_skipped_flushes(tables):
    """Only the job with O_DSYNC can prove that a system ignores syncs. Elsewhere, the kernel's write-back looks like its last flush."""
    writes = [job.title for job in guests.JOBS.values() if job.does_write]
    log = guests.JOBS["log"].title
    for system in tables["ssd"].systems:
        proofs = [tables["ssd"].cell(row, system) for row in (SYNC_WRITES, log)]
        if not all(cell and "†" in cell["marks"] for cell in proofs):
            continue
        for table in tables.values():
            for row, cells in table.rows.items():
                if system in cells and (row in writes or SYNCED_ROW.search(row)) and "†" not in cells[system]["marks"]:
                    cells[system]["marks"] += "†"


def cell_text(table, row, system, has_longest):
    cell = table.cell(row, system)
    if not cell:
        return "no result"
    text = short(cell["rate"]) + marks_of(cell)
    ratio = table.ratio(row, system)
    if ratio:
        text += f" ({two_digits(ratio)} ×)"
    if cell["processor_us"] is not None:
        text += f"<br>{cell['processor_us']:,.0f} µs"
    if has_longest and cell.get("longest_ms"):
        text += f", longest {short(cell['longest_ms'])} ms"
    return text


def table_text(name, table):
    rows = []
    for row, cells in table.rows.items():
        unit = next(iter(cells.values()))["unit"]
        rows.append([row, unit, *(cell_text(table, row, system, name == "sharing") for system in table.systems)])
    return markdown([HEADINGS[name], "unit", *table.heads()], rows)


def headlines_text(tables):
    everyday = tables["everyday"]
    rows = []
    for words, name, row in HEADLINES:
        cells = [tables[name].cell(row, system) for system in everyday.systems]
        best = max((cell["rate"] for cell in cells if cell), default=None)
        texts = [words]
        for cell in cells:
            bold = "**" if cell and cell["rate"] == best else ""
            texts.append(f"{bold}{short(cell['rate'])}{bold}{marks_of(cell)}" if cell else "no result")
        rows.append(texts)
    text = markdown(["per second", *everyday.heads()], rows)
    return f"{text}\n\n{legend(text)}".strip()


def score_text(tables, system):
    """Each job counts once, in an ordinary directory. A stall of the other system counts for nobody, and one of Pulsar against it."""
    is_ahead = []
    for table in tables.values():
        for row in filter(databases.needs_nothing, table.rows):
            if table.cell(row, "pulsar") and is_comparable(table.cell(row, system)):
                is_ahead.append((table.ratio(row, system) or 0) > 1)
    return f"{sum(is_ahead)} of {len(is_ahead)}"


def plot(tables):
    """Draws each ratio as a bar on a logarithmic scale, where a factor of 100 fills each half."""
    names_width, half, line = 520, 220, 16
    middle = names_width + half
    shapes = ['<text x="8" y="22" class="title">How many times as fast Pulsar is. A bar to the left means that it is slower.</text>']
    y = 40
    for name, table in tables.items():
        shapes.append(f'<text x="8" y="{y + 14}" class="title">{escape(HEADINGS[name])}</text>')
        y += 24
        for color, system in enumerate(table.systems[1:]):
            shapes.append(f'<rect x="8" y="{y}" width="12" height="12" class="c{color}"/>')
            shapes.append(f'<text x="26" y="{y + 11}">beside {escape(table.titles[system])}</text>')
            y += line

        top = y
        for row in table.rows:
            ours = table.cell(row, "pulsar")
            label = row.replace("`", "") + (f" (Pulsar{marks_of(ours)})" if ours and ours["marks"] else "")
            shapes.append(f'<text x="{names_width - 8}" y="{y + 11}" text-anchor="end">{escape(label)}</text>')
            for color, system in enumerate(table.systems[1:]):
                ratio = table.ratio(row, system)
                if ratio:
                    length = max(-1, min(1, math.log10(ratio) / 2)) * half
                    shapes.append(f'<rect x="{middle + min(length, 0):.1f}" y="{y}" width="{max(abs(length), 1):.1f}" height="13" class="c{color}"/>')
                    shapes.append(f'<text x="{middle + max(length, 0) + 4:.1f}" y="{y + 11}">{two_digits(ratio)} ×{marks_of(table.cell(row, system))}</text>')
                y += line
            y += 6
        shapes.append(f'<line x1="{middle}" x2="{middle}" y1="{top}" y2="{y}"/>')
        y += 10

    shapes.append(f'<text x="8" y="{y + 11}">The tables of the manual explain the marks.</text>')
    width, height = middle + half + 90, y + 24
    body = "\n".join(shapes)
    return f"""<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">
<style>
svg {{ background: #fff; font: 12px sans-serif }} text {{ fill: #222 }} .title {{ font-size: 16px }} line {{ stroke: #888 }}
.c0 {{ fill: #2a78b5 }} .c1 {{ fill: #d9822b }} .c2 {{ fill: #4c9a52 }} .c3 {{ fill: #a05aa0 }}
@media (prefers-color-scheme: dark) {{ svg {{ background: #1b1d20 }} text {{ fill: #ddd }} }}
</style>
{body}
</svg>
"""


def values(tables, solo_rows, conditions):
    """The variables of pages.txt."""
    found = conditions | guests.FULL._asdict()
    found |= {"ssd_ms": guests.SSD_CALL_MS, "hdd_slowdown": guests.HDD_STREAM_SLOWDOWN, "cache_mib": guests.CACHE_MIB}
    found |= {"round_trip_ms": files.ROUND_TRIP_MS, "headlines": headlines_text(tables), "source_files": f"{files.SOURCE_FILES:,}"}
    found |= {"sqlite_rows": f"{databases.SQLITE_ROWS:,}", "sqlite_s": databases.SQLITE_S, "shared_buffers_mb": databases.SHARED_BUFFERS_MB}
    found |= {"pgbench_scale": databases.PGBENCH_SCALE, "pgbench_s": databases.PGBENCH_S}
    found |= {"pause_rounds": solo.PAUSE_ROUNDS, "silence_s": solo.SILENCE_S, "failover_rounds": solo.FAILOVER_ROUNDS}
    for name, rows in solo_rows.items():
        found[name] = markdown(SOLO_HEADS[name], rows)
    for name, table in tables.items():
        found[name] = table_text(name, table)
        found[f"{name}_marks"] = legend(found[name])
    found["guests_marks"] = legend(found["ssd"] + found["hdd"])
    for system in tables["ssd"].systems:
        found[f"{system}_score"] = score_text(tables, system)
        cell = tables["ssd"].cell(SYNC_WRITES, system)
        found[f"{system}_sync_writes"] = short(cell["rate"]) if cell else "no result"
    return found


def wrapped(text):
    """Wraps the paragraphs again, since the values have changed their lines. Tables, lists and code stay as they are."""
    blocks = []
    for block in re.split(r"\n\n+", text.strip()):
        is_prose = not block.startswith(("|", "- ", "#", "```"))
        blocks.append(textwrap.fill(block, COLUMNS, break_long_words=False, break_on_hyphens=False) if is_prose else block)
    return "\n\n".join(blocks)


def render(tree, tables, solo_rows, conditions):
    """Returns the new text of each page and plot, by its path in the tree."""
    spread_skipped_flushes(tables)
    _, *parts = re.split(r"^=== (\w+)\n", Path(__file__).with_name("pages.txt").read_text(), flags=re.M)
    templates = dict(zip(parts[::2], parts[1::2]))
    variables = values(tables, solo_rows, conditions)

    pages = {}
    for path, sections in PAGES.items():
        text = (tree / path).read_text()
        for section in sections:
            before, opening, rest = text.partition(f"<!-- compare.py: {section} -->\n")
            _, closing, after = rest.partition("<!-- compare.py: end -->\n")
            if not closing:
                raise Failure(f"{path} has lost the comments around its section '{section}'")
            # Markdown would take the comment for a row of a table that it follows directly.
            text = f"{before}{opening}{wrapped(Template(templates[section]).substitute(variables))}\n\n{closing}{after}"
        pages[path] = text
    for name, shown in PLOTS.items():
        pages[f"docs/images/{name}.svg"] = plot({table: tables[table] for table in shown})
    return pages
