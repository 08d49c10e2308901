"""A user's program that uses only what the manual of the latest release shows.

It relies on Python names, exit codes, HTTP statuses and JSON fields, and never on the wording of a message.
"""

import asyncio
import json
import urllib.request

import asyncpg
from components import vms
from components.common import WITHIN, address, call, http, same
from components.volumes import read
from user_machine import OPEN_S, Postgres, Wrong, wait_for

from plasmacloud.client import Client, LockHeld, SyncClient, Txn, boottime_s, get, missing, put
from plasmacloud.control.loop import ElectedLoop
from plasmacloud.control.reconciler import Decision, Write
from plasmacloud.election.backend import open_backend
from plasmacloud.election.errors import StaleEpoch
from plasmacloud.election.fencing import guarded
from plasmacloud.identity.verifier import open_verifier

SPEC = """
[vm.db]
image = "ticker"
memory = "96MiB"
running = false
network = "lan"
tags = ["prod"]
stop-timeout = "2m"
disks.data = { size = "1MiB" }
"""


async def keys_and_leases(client):
    take = Txn().when(missing("names/ada")).then(put("names/ada", "me")).otherwise(get("names/ada"))
    assert (await client.txn(take)).succeeded and (await client.txn(take)).responses[0].first.value == b"me"
    assert [(kv.key, kv.value) async for kv in client.scan("names/", prefix=True)] == [(b"names/ada", b"me")]
    async with client.lease(30) as lease:
        start = (await client.put("alive/me", "here", lease=lease.id)).header.revision
        assert not lease.lost.is_set() and boottime_s() < lease.valid_until()
    assert (await client.get("alive/me")).first is None
    async for batch in client.watch("alive/", prefix=True, start_revision=start):
        assert [(event.kind.value, event.kv.key) for event in batch.events] == [("put", b"alive/me")]
        break
    async with client.mirror(["settings/"]) as mirror:
        await mirror.reached((await client.put("settings/color", "blue")).header.revision)
        assert {key: kv.value for key, kv in mirror.view.items()} == {"settings/color": b"blue"} and mirror.age_s >= 0


async def locks_and_elections(client):
    async with client.lock("nightly", ttl_s=30) as held:
        assert (await client.txn(Txn().when(held.fence).then(put("last", "today")))).succeeded
        assert await held.during(asyncio.sleep(0, "done")) == "done"
        try:
            async with client.lock("nightly", timeout=0):
                raise Wrong("two have the lock")
        except LockHeld:
            pass
    async with client.lock("nightly", ttl_s=30) as later:
        assert later.token > held.token
        assert not (await client.txn(Txn().when(held.fence).then(put("last", "stale")))).succeeded
    election = client.election("scheduler")
    async with election.lead("host-1") as leadership:
        assert (await election.leader()).value == b"host-1"
        assert (await client.txn(Txn().when(leadership.fence).then(put("next", "12:00")))).succeeded
    assert await election.leader() is None


class Greeter:
    def decide(self, view, now_s):
        guests = [key.removeprefix("guests/") for key in view if key.startswith("guests/")]
        new = [name for name in guests if f"answers/{name}" not in view]
        return Decision(tuple(Write(Txn().then(put(f"answers/{name}", "hello")), f"greets {name}") for name in new))


async def controller(client):
    loop = ElectedLoop(
        client, election="greeter", identity="host-1", prefixes=["guests/", "answers/"], reconciler=Greeter()
    )
    running = asyncio.create_task(loop.run())
    asked = await client.put("guests/ada")
    async for batch in client.watch("answers/ada", start_revision=asked.header.revision):
        assert batch.events[0].kv.value == b"hello"
        break
    running.cancel()
    await asyncio.wait([running])


async def fencing(backend):
    connection, epochs, roles = await asyncpg.connect(backend), [], []
    for name in ("n1", "n2"):
        candidate = open_backend(
            backend, node_id=name, election="scheduler", on_change=lambda view: roles.append(view.role)
        )
        task = asyncio.create_task(candidate.run())
        while not candidate.leadership.leads:
            await asyncio.sleep(0.02)
        epochs.append(candidate.leadership.epoch)
        async with guarded(connection, epochs[-1], election="scheduler"):
            await connection.execute(f"CREATE TABLE {name} AS SELECT 1 AS done")
        await candidate.stop()
        await task
    try:
        async with guarded(connection, epochs[0], election="scheduler"):
            raise Wrong("a stale epoch was let in")
    except StaleEpoch:
        assert roles
    await connection.close()


async def python_api(endpoint, token, backend):
    async with asyncio.timeout(OPEN_S), Client(endpoint) as client:
        for part in (keys_and_leases, locks_and_elections, controller):
            await part(client)
        async with open_verifier(client) as verifier:
            decision = verifier.decide(verifier.identify(token), "vm.start", "default")
            assert decision.allowed and decision.why
        await fencing(backend)


def command_line(cloud):
    def plasma(line, expected=None, code=0):
        status, output, errors = cloud.attempt(
            *line.format(dir=cloud.folder, wait=f"--within={WITHIN}").split(), "-o", "json"
        )
        if status != code:
            raise Wrong(f"`plasma {line}` exits with {status} instead of {code}: {errors[-300:]}")
        if not code and expected is None:
            return None
        answer = json.loads(errors.splitlines()[-1] if code else output)
        same({"error": {"exit_code": code}} if code else expected, answer, (line,))
        return answer

    same(
        "today",
        cloud.run("kv", "get", "last", env={"PLASMA_KV_GET_PRINT_VALUE_ONLY": "1"}).strip(),
        ("a flag as a variable",),
    )
    cloud.file("shop.toml", SPEC)
    plasma("vm apply {dir}/shop.toml --dry-run")
    plasma("vm show db", code=1)
    plasma("vm apply {dir}/shop.toml")
    exported = cloud.file("exported.toml", cloud.run("vm", "export")).read_text()
    plasma("vm apply {dir}/exported.toml")
    same(exported, cloud.run("vm", "export"), ("an export that was applied",))
    plasma("vm start db {wait}")
    source = plasma("vm show db", {"name": "db", "state": "running"})["host"]
    plasma("vm create ticker db", code=3)
    plasma("vm delete db", code=3)
    same(2, cloud.attempt("vm", "set", "db", "--cpus", 0)[0], ("the exit code for an invalid flag",))
    vms.boot(cloud, "db", 1)
    plasma("vm migrate db")
    plasma("vm show db", {"state": "running", "host": "h1" if source == "h2" else "h2"})
    plasma("vm disk grow db data +1MiB")
    plasma("vm snapshot create db before")
    plasma("vm snapshot rollback db before", code=3)
    plasma("vm stop db {wait}")
    plasma("vm snapshot rollback db before")
    disk = vms.describe_disk(read(cloud, "db"))
    same(
        {**vms.describe_disk(read(cloud, "db", "--snapshot", "before")), "starts": 1},
        disk,
        ("the disk after a rollback",),
    )
    plasma("task history db --kind migrate", [{"subject": "db", "state": "succeeded"}])
    cloud.run("backup", "key", cloud.folder / "backup.key")
    plasma("backup run {dir}/backups --vms db --key-file {dir}/backup.key")
    plasma("backup restore-vm {dir}/backups db --as copy --start --key-file {dir}/backup.key")
    vms.goes_on(cloud, "copy", disk)
    plasma("vm delete copy --force")


def http_api(api):
    def ask(request, body=None, status=200, expected=None, headers=None):
        method, path = request.format(wait="wait=50s").split()
        found, _, text = http(method, f"{api}/v1{path}", body, headers)
        same(status, found, (request, "status"))
        answer = json.loads(text or "null")
        if expected is not None:
            same(expected, answer, (request,))
        return answer

    stored = {"memory_mib": 96, "tags": ["prod"], "stop_timeout_s": 120, "disks": {"data": {"size_bytes": 2 << 20}}}
    spec = ask("GET /vms/db", expected={"spec": stored})["spec"]
    ask("PUT /vms/db?{wait}", spec, expected={"spec": spec})
    ask("PATCH /vms/db", {"cpus": 2})
    ask("GET /vms/db", expected={"spec": {**spec, "cpus": 2}})
    ask("PATCH /vms/db", {"colour": "red"}, 400, {"type": "urn:plasma:problem:invalid-request"})
    ask("PUT /vms/db?{wait}", {"image": "ticker", "running": False}, expected={"spec": {"cpus": 1, "tags": ["prod"]}})
    ask(
        "POST /vms",
        {"name": "db", "image": "ticker"},
        409,
        {"type": "urn:plasma:problem:conflict", "outcome": "not-executed"},
    )
    ask("GET /vms/db/snapshots", expected=[{"name": "before"}])
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        f"{api}/v1/events", timeout=OPEN_S
    ) as events:
        same(b"event: live", next(line for line in events if line.startswith(b"event:")).strip())
        once, again = (
            ask("POST /vms/db/start?{wait}", headers={"Idempotency-Key": "a-key"})["status"] for _ in range(2)
        )
        same({"state": "running", "generation": once["generation"]}, again, ("a repeated start",))
        same(
            {"kind": "vm", "name": "db"},
            next(json.loads(line[5:]) for line in events if b'"db"' in line),
            ("an event",),
        )
    ask("DELETE /vms/db?force=true&{wait}", status=204)
    ask("GET /vms/db", status=404, expected={"type": "urn:plasma:problem:not-found"})


def run(cloud):
    cloud.store()
    cloud.run("iam", "init", "ann", "--new-password-file", cloud.file("password", "a long password"))
    login = {"grant_type": "password", "username": "ann", "password": "a long password"}
    token = call("POST", f"{cloud.api('iam', 'iam', 'serve')}/v1/token", login)["access_token"]
    asyncio.run(python_api(cloud.endpoint, token, Postgres(cloud).url()))
    with SyncClient(cloud.endpoint) as client, client.lock("report") as held:
        assert client.get("last").first.value == b"today" and not held.lost.is_set()
    flags = ["--data-dir", cloud.data / "h2", "--listen", address(), "--memory", "1GiB", "--lease", "30s"]
    second = cloud.service("h2", "host", "run", "--name", "h2", *flags)
    api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.data / "h1")
    wait_for("the second host is ready", lambda: call("GET", f"{api}/v1/hosts/h2")["state"] == "ready", second)
    command_line(cloud)
    http_api(api)
    cloud.shut_down()
