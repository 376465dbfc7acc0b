"""Tests of the marks and the report of compare.py, with made-up results. They start no system."""

import re
import unittest
from collections import Counter

import compare
import databases
import files
import guests
import report
import solo
import systems
import targets

RATES = {"pulsar": 300, "previous": 200, "glusterfs": 100, "ceph": 600, "moosefs": 200, "bare": 400}
CONDITIONS = {"version": "7.0.0 (abc1234)", "cores": 2, "processor": "Abacus", "linux": "6.1"}
SOLO_ROWS = {name: [["made up"] * len(head)] for name, head in report.SOLO_HEADS.items()}
PAGE = "docs/reference/benchmarks.md"


def made_up_tables():
    tables = {}
    for name, jobs in compare.COMPARED.items():
        table = tables[name] = report.Table(compare.columns_of(name))
        rows = [row for _, of, row in report.HEADLINES if of == name] + [target.row for target in targets.TARGETS if target.table == name]
        if name in guests.TABLES:
            rows = [guests.JOBS[job].title for job in jobs]
        for system in [*table.systems, "previous"]:
            rates = [RATES[system] + change for change in (-10, 0, 10)]
            table.add(system, f"{system} (client)", {row: systems.summary("per s", rates, 1234.5) for row in rows or ["a <job>"]})
    return tables


def render(tables):
    return report.render(compare.TREE, tables, SOLO_ROWS, CONDITIONS)


def line_with(text, words):
    return next(line for line in text.splitlines() if words in line)


class Report(unittest.TestCase):
    def test_all_ratios_divide_pulsars_rate(self):
        pages = render(made_up_tables())
        self.assertIn("| 300<br>1,234 µs | 100 (3.0 ×)<br>1,234 µs | 600 (0.50 ×)<br>", pages[PAGE])
        self.assertNotIn("previous (client)", "".join(pages.values()))
        self.assertIn("| 300 | 100 | **600** | 200 |", pages["README.md"])
        self.assertRegex(pages["docs/start/comparison.md"], r"of\sCeph\sin\s0\sof")
        for text in ">3.0 ×<", ">0.50 ×<", "a &lt;job&gt;":
            self.assertIn(text, pages["docs/images/sharing.svg"])

    def test_only_the_marked_sections_change(self):
        section = re.compile(r"<!-- compare.py: (?!end).*?<!-- compare.py: end -->", re.S)
        pages = render(made_up_tables())
        for path in report.PAGES:
            self.assertEqual(section.sub("", pages[path]), section.sub("", (compare.TREE / path).read_text()))
            self.assertNotIn("no result", "".join(section.findall(pages[path])))

    def test_ignored_syncs_mark_all_synced_rows(self):
        tables = made_up_tables()
        for job in "sync-writes", "log":
            tables["ssd"].cell(guests.JOBS[job].title, "moosefs")["marks"] = "†"
        readme = render(tables)["README.md"]
        self.assertIn("| small files created with `fsync` | 300 | 100 | **600** | 200† |", readme)
        self.assertIn("in turns | 300 | 100 | **600** | 200 |", readme)
        self.assertIn("- † The system skipped flushes", readme)

    def test_ratios_have_two_digits(self):
        texts = [report.two_digits(ratio) for ratio in (0.0479, 0.644, 0.996, 1.78, 9.96, 32.14, 667.07)]
        self.assertEqual(texts, ["0.048", "0.64", "1.0", "1.8", "10", "32", "670"])

    def test_a_stall_gets_no_ratio(self):
        figure = {"unit": "per s", "min": 1, "median": 2, "max": 3, "periods": [], "longest_call_ms": 9000}
        timeline = files.Timeline(None)
        self.assertEqual(files.cell_of(figure | {"longest_calls_ms": [5, 9000, 5]}, timeline, "")["marks"], "")
        tables = made_up_tables()
        tables["sharing"].add("ceph", "ceph", {"a <job>": files.cell_of(figure | {"longest_calls_ms": [5, 9000, 4000]}, timeline, "")})
        pages = render(tables)
        self.assertIn("| 2.00◊, longest 9,000 ms |", pages[PAGE])
        self.assertIn("- ◊ Single calls", pages[PAGE])
        self.assertNotIn("150", re.findall(r">([\d.]+) ×", pages["docs/images/sharing.svg"]))

    def test_the_score_counts_each_job_once(self):
        table = report.Table(["pulsar", "ceph"])
        cells = {"won": (2, "", ""), "won" + databases.IN_VOLUME: (2, "", ""), "lost": (0.5, "", ""), "theirs": (9, "", "◊"), "ours": (2, "◊", "")}
        for row, (rate, our_marks, their_marks) in cells.items():
            table.add("pulsar", "", {row: systems.summary("per s", [rate], marks=our_marks)})
            table.add("ceph", "", {row: systems.summary("per s", [1], marks=their_marks)})
        self.assertEqual(report.score_text({"table": table}, "ceph"), "1 of 3")

    def test_each_target_has_its_base(self):
        tables = made_up_tables()
        tables["everyday"].cell("source tree: tar x", "previous").update(rate=400, slowest=390)
        tables["sharing"].cell("a <job>", "previous").update(rate=400, slowest=305)
        del tables["ssd"].rows["sequential reads"]["ceph"]
        text = targets.text(tables)
        endings = {
            databases.CACHED_READS + databases.IN_VOLUME: "| 0.50 | ceph (client) | 0.85 | MISSED with 0.500 |",
            files.REMOVAL: "| 300 (290 to 310) | 200 (190 to 210) | 1.5 | previous (client) | 1.1 | met |",
            "| random writes with `O_DSYNC`": "| 0.75 | bare (client) | 0.8 | MISSED with 0.750 |",
            "sequential reads": "| no result | none | ceph (client) | 1.3 | unknown |",
            "tar x": "| 0.75 | WORSE |",
            "shared files": "| 0.75 | within the noise |",
        }
        for words, ending in endings.items():
            self.assertEqual(line_with(text, words)[-len(ending) :], ending)

    def test_pauses_are_read_in_any_unit(self):
        output = "Kill n1: healthy again after 1.2s\nkill          6     1234      0      80.12ms / 1.30s      12    512.00µs / 2.00ms\n"
        self.assertEqual(solo.pause_rows("kill", output)["kill"][1:], ["0.08 s", "1.30 s"])
        self.assertRaises(systems.Failure, solo.pause_rows, "cut", output)

    def test_ceph_gets_its_faster_client(self):
        table = made_up_tables()["everyday"]
        first, second, *_ = table.rows
        table.take_faster("ceph", {first: {"rate": 700, "marks": ""}, second: {"rate": 500, "marks": ""}}, "¶")
        cells = [table.cell(row, "ceph") for row in (first, second)]
        self.assertEqual([(cell["rate"], cell["marks"]) for cell in cells], [(700, "¶"), (600, "")])

    def test_marks_follow_the_disks_counts(self):
        def marks(quickest_ms, flushes):
            write = {"total_ios": 3200, "io_bytes": 3200 * 4096, "lat_ns": {"min": quickest_ms * 1e6}}
            counts = Counter(flushes=flushes, bytes_written=2 * write["io_bytes"], ticks=100, idle_ticks=50)
            return guests.marks(guests.JOBS["sync-writes"], {"read": {"io_bytes": 0}, "write": write}, counts, 2, "ssd")

        self.assertEqual([marks(21, 200), marks(0.1, 200), marks(21, 2)], ["", "°", "†"])


if __name__ == "__main__":
    unittest.main()
