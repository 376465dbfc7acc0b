"""sqlite_job.py DATABASE JOURNAL_MODE ROWS ROUNDS SECONDS: reads and changes single rows at random, and prints the rounds as JSON.

It is a process of its own, because a call on a mount that hangs must not hang compare.py.
"""

import json
import random
import sqlite3
import sys

from files import clock_s

STATEMENTS = {"read": "select text from t where id = ?", "commit": "update t set changes = changes + 1 where id = ?"}


def run_round(database, statement, rows, seconds):
    begun_s = clock_s()
    ended_s = begun_s
    longest_s = 0
    steps = 0
    while ended_s < begun_s + seconds:
        database.execute(statement, [random.randrange(rows)]).fetchall()
        now_s = clock_s()
        longest_s = max(longest_s, now_s - ended_s)
        ended_s = now_s
        steps += 1
    return {"begun_s": begun_s, "ended_s": ended_s, "steps": steps, "rate": steps / (ended_s - begun_s), "longest_ms": longest_s * 1e3}


def main(path, journal_mode, rows, rounds, seconds):
    # Each statement is a transaction.
    database = sqlite3.connect(path, isolation_level=None)
    [(taken,)] = database.execute(f"pragma journal_mode = {journal_mode}")
    if taken != journal_mode:
        sys.exit(f"SQLite refuses the journal mode {journal_mode} for {path}")
    database.execute("pragma synchronous = full")
    # This brings the file into the caches.
    [(found,)] = database.execute("select count(text) from t")
    if found != int(rows):
        sys.exit(f"{path} has {found} rows instead of {rows}")

    results = {}
    for name, statement in STATEMENTS.items():
        results[name] = [run_round(database, statement, int(rows), float(seconds)) for _ in range(int(rounds))]
    database.close()
    print(json.dumps(results))


if __name__ == "__main__":
    if len(sys.argv) != 6:
        sys.exit(__doc__)
    main(*sys.argv[1:])
