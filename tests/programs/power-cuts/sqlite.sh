# SQLite changes old rows and adds a new one in each commit. The variant is its `journal_mode`.
# needs: sqlite3
prepare() {
    rm -f ./*
    sqlite3 db "PRAGMA journal_mode = $variant;
        CREATE TABLE accounts AS SELECT 0 AS balance, randomblob(900) FROM generate_series(1, 100);
        CREATE TABLE payments (receipt)"
}

payments() {
    echo ".output /dev/null"
    echo "PRAGMA wal_autocheckpoint = 20;"
    echo ".output"
    for _ in {1..20}; do
        echo "BEGIN; UPDATE accounts SET balance = balance + 1 WHERE rowid = $((RANDOM % 100 + 1));
            INSERT INTO payments VALUES (randomblob(3000)); COMMIT; SELECT 'paid';"
        sleep 0.02
    done
}

work() {
    while true; do
        payments | sqlite3 -bail db
    done
}

check() {
    # SQLite does not sync the removal of its rollback journal, so a cut may undo the last commit.
    [ "$variant" = wal ] || confirmed=$((confirmed - 1))
    expect "$(sqlite3 db 'PRAGMA integrity_check')" ok
    expect "$(sqlite3 db "SELECT count(*), sum(balance) = (SELECT count(*) FROM payments), sum(balance) >= $confirmed
        FROM accounts")" "100|1|1"
}
