"""Backs up PostgreSQL, SQLite and Redis while they write, and restores every backup."""

from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

from harness.settings import number_from
from harness.waiting import eventually

from .backup_lab import HTTP_PROBE, python_command

ROUNDS = number_from("ROUNDS", 20)
DATABASES = {"postgres": "node-1", "sqlite": "node-2", "redis": "node-2"}

# The server listens on TCP only after the tables are filled, so the probe cannot pass earlier.
POSTGRES = """export PGDATA=/postgres/data PGHOST=/tmp PGUSER=postgres
if [ ! -d $PGDATA ]; then
    initdb -U postgres --auth trust --no-sync --wal-segsize 1
    echo 'host all all all trust' >>$PGDATA/pg_hba.conf
    pg_ctl start -o '-k /tmp -c listen_addresses='
    pgbench --initialize --quiet
    pg_ctl stop
fi
exec postgres -h '*' -k /tmp -c min_wal_size=4MB -c max_wal_size=16MB"""
POSTGRES_PROBE = {"exec": {"command": ["pg_isready", "-h", "127.0.0.1", "-U", "postgres"]}}

# Redis rewrites its append-only file every few seconds. It answers a client only after it has written the command.
REDIS = """exec redis-server --dir /redis --save '' --protected-mode no --appendonly yes --appendfsync always \
    --auto-aof-rewrite-min-size 64kb"""
REDIS_PROBE = {"exec": {"command": ["sh", "-c", "redis-cli ping | grep -q PONG"]}}


def start_server(lab, database, sqlite_command):
    command, probe = {
        "postgres": (["sh", "-ec", POSTGRES], POSTGRES_PROBE),
        "sqlite": (sqlite_command, HTTP_PROBE),
        "redis": (["sh", "-ec", REDIS], REDIS_PROBE),
    }[database]
    return lab.start_pod(database, command, [database], DATABASES[database], startup=probe, liveness=probe)


def start_clients(lab):
    """Starts the clients in pods that are not paused. A client exits if it loses its connection."""
    postgres_address = lab.get("pod", "postgres")["status"]["podIP"]
    redis_address = lab.get("pod", "redis")["status"]["podIP"]
    server = f"-h {postgres_address} -U postgres"
    commands = {
        "pgbench": ["sh", "-c", f"exec pgbench {server} --no-vacuum --client 2 --rate 100 --time 86400 postgres"],
        "checkpoints": ["sh", "-c", f"while psql {server} -qc checkpoint; do sleep 1; done"],
        "redis-client": python_command("databases", "write_redis", redis_address),
    }
    return [lab.start_pod(name, command, startup=None) for name, command in commands.items()]


def count_transactions(lab, database):
    """Checks the invariant of a running database, and returns the number of its transactions."""
    return int(lab.run("skiffctl", "exec", database, "--", *python_command("databases", f"check_{database}")))


def for_each_database(action):
    with ThreadPoolExecutor() as pool:
        return dict(zip(DATABASES, pool.map(action, DATABASES), strict=True))


def test_every_backup_of_a_busy_database_restores(lab):
    def count_all_transactions():
        return for_each_database(lambda database: count_transactions(lab, database))

    for database in DATABASES:
        lab.create_claim(database)
    servers = for_each_database(lambda database: start_server(lab, database, python_command("databases", "write_sqlite")))
    pods = [*servers.values(), *start_clients(lab)]
    eventually("the first transactions", lambda: min(count_all_transactions().values()) >= 100)

    backups = [lab.files / f"backup-{number}" for number in range(ROUNDS)]
    counts = [count_all_transactions()]
    for backup in backups:
        print(lab.back_up(backup))
        counts.append(count_all_transactions())
    lab.assert_undisturbed(*pods)
    for server in servers.values():
        assert 0 < len(lab.event_times(server, "pause")) <= ROUNDS
    lab.run("skiffctl", "delete", "pods", "--all")

    def restore_all_backups(database):
        for backup, (before, after) in zip(backups, pairwise(counts), strict=True):
            print(f"restoring {database} from {backup.name}")
            lab.restore(backup, "--volume", f"default/{database}", "--overwrite")
            server = start_server(lab, database, sqlite_command=python_command("health"))
            restored = count_transactions(lab, database)
            assert before[database] < after[database], f"{database} was idle during {backup.name}"
            assert before[database] <= restored <= after[database], f"{database} in {backup.name}"
            # A restart would hide that the first recovery has failed.
            [status] = lab.get("pod", server.name)["status"]["containerStatuses"]
            assert status["restartCount"] == 0, f"{database} in {backup.name}"
            lab.run("skiffctl", "delete", "pod", server.name)

    for_each_database(restore_all_backups)
