#!/usr/bin/env python3
"""A user's program, as the documentation of PlasmaCloud 0.1.0 shows it. It has to run with every later version.

python tests/released/program.py      # from the project's root
"""

import asyncio
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ENVIRONMENT = Path(".venv/bin").absolute()
if len(sys.argv) == 1:  # once more, with the Python that has plasmacloud
    subprocess.run(["./dev", "plasma", "version"], check=True, stdout=subprocess.DEVNULL)
    os.execv(ENVIRONMENT / "python", [ENVIRONMENT / "python", "-B", __file__, "run"])

import asyncpg  # noqa: E402

from plasmacloud.client import Client, Compacted, NotExecuted, OutcomeUnknown, SyncClient, Txn, get, missing, put  # noqa: E402
from plasmacloud.election.backend import open_backend  # noqa: E402
from plasmacloud.election.errors import StaleEpoch  # noqa: E402
from plasmacloud.election.fencing import guarded  # noqa: E402


def plasma(*words, status=0):
    done = subprocess.run([ENVIRONMENT / "plasma", *words], capture_output=True, text=True, timeout=30)
    assert done.returncode == status, f"plasma {' '.join(words)}: {done.returncode}: {done.stderr}"
    return json.loads(done.stdout) if "json" in words else done.stdout


def port_base():
    first, last = map(int, os.environ.get("PLASMA_PORT_RANGE", "19100-32000").split("-"))
    for base in random.choices(range(first, last - 32), k=1000):
        try:
            for step in (0, 1, 10, 11, 20, 21, 30, 31, 32):
                socket.create_server(("127.0.0.1", base + step)).close()
            return str(base)
        except OSError:
            continue
    raise SystemExit("no free ports")


async def keys_and_values(endpoints, nodes):
    async with Client(endpoints) as client:
        await client.put("greeting", "hello")
        lock = Txn().when(missing("lock")).then(put("lock", "me")).otherwise(get("lock"))
        assert (await client.txn(lock)).succeeded
        assert (await client.txn(lock)).responses[0].kvs[0].value == b"me"
        leader = next(said["name"] for said in plasma("chainfire", "status", "-o", "json") if said["leader"])
        killed, survivor, *_ = sorted(nodes, key=lambda node: node["name"] != leader)
        os.kill(killed["pid"], signal.SIGKILL)  # "to see it survive, kill one"
        for number in range(100):
            write = Txn().when(missing(f"job/{number:03d}")).then(put(f"job/{number:03d}", str(number)))
            while True:
                try:
                    newest = (await client.txn(write)).header.revision
                    break
                except (NotExecuted, OutcomeUnknown):  # safe to repeat: it writes the key unless it is there
                    await asyncio.sleep(0.05)
        assert [kv.value async for kv in client.scan("job/", prefix=True, page=30)] == [b"%d" % n for n in range(100)]
        assert (await client.delete("job/", prefix=True)).deleted == 100
        await client.compact(newest)
        try:
            raise AssertionError(f"a compacted revision was read: {await client.get('greeting', revision=2)}")
        except Compacted:
            return survivor["client"]


async def leadership(backend):
    seen = []
    candidate = open_backend(
        backend, node_id="mine", election="scheduler", on_change=lambda view: seen.append(view.role.value)
    )
    task = asyncio.create_task(candidate.run())
    while not candidate.leadership.leads:
        await asyncio.sleep(0.02)
    epoch, connection = candidate.leadership.epoch, await asyncpg.connect(backend)
    async with guarded(connection, epoch, election="scheduler"):
        await connection.execute("CREATE TABLE jobs AS SELECT 1 AS done")
    try:
        async with guarded(connection, epoch._replace(number=epoch.number - 1), election="scheduler"):
            raise AssertionError("a stale epoch was let in")
    except StaleEpoch as stale:
        if stale.current != epoch:
            raise
    await connection.close()
    await candidate.stop()
    await task
    assert "leader" in seen
    assert not candidate.leadership.leads


def operate(facts, folder, survivor):
    assert plasma("kv", "get", "greeting", "--print-value-only") == "hello"
    assert plasma("kv", "get", "nothing", status=1) == ""
    assert len(plasma("chainfire", "members", "-o", "json")["members"]) == 3
    saved = plasma("chainfire", "snapshot", "save", f"{folder}/backup.snap", "--endpoint", survivor, "-o", "json")
    assert (
        plasma("chainfire", "snapshot", "status", f"{folder}/backup.snap", "-o", "json")["revision"]
        == saved["revision"]
    )
    servers = [word for server in facts["election"]["servers"] for word in ("--server", server["url"])]
    moved = plasma("ha", "failover", "trigger", *servers, "--operator", "ann", "--reason", "new kernel", "-o", "json")
    assert {moved["old_leader"], moved["new_leader"]} == {"e1", "e2"}, moved
    plasma("ha", "backup", "create", f"{folder}/ha.backup", "--backend", facts["election"]["backend"])
    with SyncClient(facts["endpoints"].split(",")) as client:
        assert client.get("greeting").kvs[0].value == b"hello"


signal.signal(signal.SIGTERM, lambda *_: sys.exit("released program: stopped"))
with tempfile.TemporaryDirectory(prefix="released-program-") as folder:
    told, log = Path(folder, "cluster.json"), Path(folder, "up.log")
    words = ["up", "--data-dir", f"{folder}/data", "--port-base", port_base(), "--election", "-o", "json"]
    up = subprocess.Popen([ENVIRONMENT / "plasma", *words], stdout=told.open("w"), stderr=log.open("w"))
    try:
        while "Ctrl-C stops it" not in log.read_text():
            assert up.poll() is None, log.read_text()
            time.sleep(0.1)
        facts = json.loads(told.read_text())
        os.environ.update(PLASMA_ENDPOINTS=facts["endpoints"], PGPASSFILE=facts["election"]["passfile"])
        survivor = asyncio.run(asyncio.wait_for(keys_and_values(facts["endpoints"].split(","), facts["nodes"]), 30))
        asyncio.run(asyncio.wait_for(leadership(facts["election"]["backend"]), 20))
        operate(facts, folder, survivor)
    finally:
        up.terminate()
        up.wait(30)
    assert up.returncode == 0, log.read_text()
print("released program: ok")
