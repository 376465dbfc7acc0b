# PostgreSQL changes old rows and adds a new one in each commit. It also rewrites a table, and recycles its log.
# needs: initdb pg_ctl psql pg_amcheck
PATH=$PATH:$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
export PGHOST=$side PGDATABASE=postgres PGDATA=data

# PostgreSQL refuses to run as root.
run() { setpriv --reuid=nobody --regid=nogroup --clear-groups "$@"; }
ask() { run psql -X -q -t -A -v ON_ERROR_STOP=1 "$@"; }
stop() { run pg_ctl -s -m fast stop; }

start() {
    # The processes of the last server had a namespace of their own, so their numbers mean nothing here.
    rm -f data/postmaster.pid "$side"/.s.PGSQL.*
    run pg_ctl -s -t 100 -l "$side/log" start \
        -o "-k $side -h '' -c shared_buffers=2MB -c dynamic_shared_memory_type=sysv -c recovery_init_sync_method=syncfs" ||
        { tail "$side/log" >&2; exit 1; }
}

prepare() {
    chown nobody . "$side"
    [ -d data ] || run initdb -A trust --data-checksums --no-sync --wal-segsize=1
    start
    ask -c "DROP TABLE IF EXISTS accounts, payments;
        CREATE TABLE accounts (id int PRIMARY KEY, balance int, filler char(500));
        INSERT INTO accounts SELECT generate_series(1, 100), 0, '';
        CREATE TABLE payments (id serial PRIMARY KEY)"
    stop
}

payments() {
    for ((round = 1; ; round++)); do
        echo "BEGIN; UPDATE accounts SET balance = balance + 1 WHERE id = $((RANDOM % 100 + 1));
            INSERT INTO payments DEFAULT VALUES; COMMIT; SELECT 'paid';"
        ((round % 20)) || echo "VACUUM FULL accounts; CHECKPOINT;"
        sleep 0.02
    done
}

work() {
    start
    payments | ask
}

check() {
    start
    expect "$(ask -c "SELECT count(*), sum(balance) = (SELECT count(*) FROM payments), sum(balance) >= $confirmed
        FROM accounts")" "100|t|t"
    run pg_amcheck --install-missing --heapallindexed --schema public
    stop
}
