"""Workloads and checks for the databases: `databases.py FUNCTION [ARGUMENT]`.

Each transaction changes balances and records the change. A check fails unless the balances agree with the records, and
prints the number of transactions.
"""

import random
import sqlite3
import subprocess
import sys
import time

from health import report_ready

ACCOUNTS = 20_000
SECONDS_BETWEEN_TRANSACTIONS = 0.005
# The value of `mmap_size` for each file.
SQLITE_FILES = {"/sqlite/plain.db": 0, "/sqlite/mapped.db": 256 << 20}


def check_postgres():
    query = """select (select count(*) from pgbench_history), (select coalesce(sum(delta), 0) from pgbench_history),
        (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
        (select sum(bbalance) from pgbench_branches), (select count(*) from pgbench_accounts)"""
    row = subprocess.check_output(["psql", "-XAt", "-h", "/tmp", "-U", "postgres", "-c", query], text=True)
    transactions, *sums, accounts = map(int, row.split("|"))
    assert len(set(sums)) == 1, f"the sums differ: {sums}"
    assert accounts == 100_000, accounts
    print(transactions)


def write_sqlite():
    databases = []
    for file, mmap_size in SQLITE_FILES.items():
        database = sqlite3.connect(file)
        database.executescript(f"""
            pragma journal_mode = wal; pragma synchronous = normal; pragma wal_autocheckpoint = 100; pragma mmap_size = {mmap_size};
            create table accounts (id integer primary key, balance integer, filler text);
            create index by_balance on accounts (balance);
            create table history (delta integer);""")
        assert database.execute("pragma journal_mode").fetchone() == ("wal",)
        assert database.execute("pragma mmap_size").fetchone() == (mmap_size,)
        with database:
            database.executemany("insert into accounts values (?, 0, ?)", ((account, "x" * 200) for account in range(ACCOUNTS)))
        databases.append(database)

    report_ready()
    while True:
        for database in databases:
            delta = random.randint(1, 5000)
            with database:
                database.execute("update accounts set balance = balance + ? where id = ?", (delta, random.randrange(ACCOUNTS)))
                database.execute("insert into history values (?)", (delta,))
        time.sleep(SECONDS_BETWEEN_TRANSACTIONS)


def check_sqlite():
    counts = []
    for file in SQLITE_FILES:
        database = sqlite3.connect(f"file:{file}?mode=rw", uri=True)
        problems = database.execute("pragma integrity_check").fetchall()
        assert problems == [("ok",)], f"{file}: {problems}"
        query = "select count(*), coalesce(sum(delta), 0), (select sum(balance) from accounts) from history"
        transactions, deltas, balances = database.execute(query).fetchone()
        assert deltas == balances, f"{file}: {deltas} != {balances}"
        counts.append(transactions)
        database.close()
    print(min(counts))


def write_redis(host):
    import redis

    client = redis.Redis(host)
    report_ready()
    while True:
        delta = random.randint(1, 5000)
        transaction = client.pipeline(transaction=True)
        transaction.hincrby("balances", random.randrange(1000), delta)
        transaction.incrby("deltas", delta)
        transaction.incr("transactions")
        transaction.execute()
        time.sleep(SECONDS_BETWEEN_TRANSACTIONS)


def check_redis():
    import redis

    transaction = redis.Redis("127.0.0.1").pipeline(transaction=True)
    balances, deltas, transactions = transaction.hvals("balances").get("deltas").get("transactions").execute()
    assert sum(map(int, balances)) == int(deltas or 0), "the sums differ"
    print(int(transactions or 0))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
