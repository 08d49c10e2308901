"""Open the tables and backups of the election on PostgreSQL."""

import json
import urllib.error
import urllib.parse
import urllib.request

from user_machine import (
    PLASMA,
    STEADY_ELECTION,
    Postgres,
    Wrong,
    free_port,
    request,
    wait_for,
)


def check_rows(postgres, tables):
    """Every row that was stored is there, with every column; there may be more of both."""
    for table, rows in tables.items():
        there = json.loads(postgres.sql(f"SELECT coalesce(json_agg(t), '[]') FROM {table} AS t"))
        for row in rows:
            if not any(all(other.get(column, other) == value for column, value in row.items()) for other in there):
                raise Wrong(f"{table} lacks {json.dumps(row)}")


def open_tables(machine, expected):
    """Check that a current server continues on a database that an earlier release has used."""
    postgres = Postgres(machine)
    postgres.sql((machine.folder / "tables.sql").read_text())
    election, number = expected["election"], expected["epoch"]
    if postgres.sql(f"SELECT epoch FROM leadership_state WHERE election = '{election}'") != str(number):
        raise Wrong("the dump was not loaded as it was written")
    port = free_port()
    server = machine.start(
        "server",
        [
            *PLASMA,
            "election",
            "serve",
            *STEADY_ELECTION,
            "--id",
            "later",
            "--listen",
            f"127.0.0.1:{port}",
            "--backend",
            postgres.url(),
            "--election",
            election,
        ],
    )
    url = f"http://127.0.0.1:{port}"

    def leading():
        said = request(f"{url}/v1/ha/status")[1]
        return said if said["role"] == "leader" and said["write_ready"] else None

    epoch = wait_for("a server leads", leading, server)["epoch"]
    if int(epoch.partition(".")[2]) != number + 1:
        raise Wrong(f"the next epoch is {epoch}, the last one was {number}")
    check_rows(postgres, expected["tables"])
    for key, value in expected["probes"].items():
        status, said = request(f"{url}/v1/probe/{urllib.parse.quote(key)}")
        if status != 200 or said["value"] != value:
            raise Wrong(f"/v1/probe/{key} answers {status} {said}, stored was {value!r}")
    timeline, _, newest = epoch.partition(".")
    fence = expected["fence_sql"] % {"election": f"'{election}'", "timeline": timeline, "epoch": newest}
    if postgres.sql(fence) != newest:
        raise Wrong(f"the documented fence refuses the newest epoch {epoch}")
    machine.stop(server)
    postgres.stop(machine)
    return f"{sum(map(len, expected['tables'].values()))} rows, then epoch {epoch}"


def open_backup(machine, expected):
    """`plasma ha backup restore` into an empty database."""
    postgres = Postgres(machine)
    words = ["--backend", postgres.url(), "--operator", "ann", "--reason", "released-data", "-o", "json"]
    said = json.loads(machine.plasma("ha", "backup", "restore", machine.folder / "ha.backup", *words))
    found = {plan["election"]: plan["backup_epoch"] for plan in said["elections"]}
    if found != expected["epochs"]:
        raise Wrong(f"epochs {found}, stored was {expected['epochs']}")
    for plan in said["elections"]:
        now = int(postgres.sql(f"SELECT epoch FROM leadership_state WHERE election = '{plan['election']}'"))
        if now <= plan["backup_epoch"]:
            raise Wrong(f"{plan['election']} is at epoch {now} after a restore of {plan['backup_epoch']}")
    check_rows(postgres, expected["tables"])
    postgres.stop(machine)
    return f"{len(found)} elections, {sum(map(len, expected['tables'].values()))} rows"
