"""Who may use a machine's acceptance and diagnostics routes, and what a support bundle contains."""

import asyncio
import contextlib
import io
import tarfile
from types import SimpleNamespace

import pytest

from plasmacloud.base import pki
from plasmacloud.base.files.machine_roster import write_roster
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster import diagnostics, records
from plasmacloud.cluster.acceptance.injector import Injector
from plasmacloud.cluster.machine_api import make_app
from plasmacloud.cluster.machine_client import MachineClient, MachineRefused
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.member_routes import MEMBER_ROUTES
from plasmacloud.cluster.registration import Machine
from plasmacloud.cluster.supervisor.supervisor_locks import DOWN, hold
from plasmacloud.common.audit.entries import ENTRIES
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.identity.redaction import redact
from plasmacloud.operations.health.bundle import Bundle
from plasmacloud.vmc.model.records import SEEDS
from support.store import ChainFire

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
FAULT = {"id": "a", "machine": "n2", "kind": "kill", "duration_s": 30}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as server:
        yield server


@pytest.fixture
def serve(store, tmp_path, monkeypatch):
    """Return a function that serves the API of n2. Its faults are only noted, and it runs no system command."""
    faults, certificates = [], tmp_path / "pki"
    monkeypatch.setattr(Injector, "start", lambda self, request, addresses: faults.append(request))
    monkeypatch.setattr(diagnostics, "_COMMANDS", {"absent.txt": (str(tmp_path / "absent"),)})
    pki.init_authority(certificates)
    for name in ("n1", "n2", "former"):
        pki.issue(certificates, name, ["127.0.0.1"])
    pki.issue(certificates, "admin", client_only=True)
    (port,) = free_ports(1)
    machine = Machine(name="n2", url=f"https://127.0.0.1:{port}", run_dir=tmp_path, pki=certificates)

    async def status_for(caller, method, path, body=None):
        files = TlsFiles.of(certificates, caller) if caller else TlsFiles(authority=certificates / "ca.crt")
        async with contextlib.aclosing(MachineClient(files)) as client:
            try:
                await client.send(method, machine.url + path, body)
            except MachineRefused as refusal:
                return refusal.status
        return "ok"

    @contextlib.asynccontextmanager
    async def serve(*, closed=True):
        if closed:
            keys = {pki.key_digest(certificates / f"{name}.crt"): name for name in ("n1", "n2")}
            write_roster(certificates / "n2.machines", keys)
        tls = machine.tls
        access = make_access(
            listen=f"127.0.0.1:{port}", tls_cert=tls.certificate, tls_key=tls.key, client_ca=tls.authority
        )
        async with Client(store.endpoints, timeout=60) as client:
            with bind(access.listen) as listener:
                http = HttpServer(make_app(client, machine, access, insecure=False), access.tls)
                serving = asyncio.ensure_future(http.serve(sockets=[listener]))
                try:
                    yield SimpleNamespace(client=client, machine=machine, status_for=status_for, faults=faults)
                finally:
                    http.stop()
                    await serving

    return serve


@pytest.mark.parametrize(("closed", "callers"), [(True, ("", "admin", "former")), (False, ("n1",))])
def test_only_current_machines_of_a_closed_cluster_are_admitted(serve, closed, callers):
    async def main():
        async with serve(closed=closed) as api:
            routes = [(*route.http_methods, *route.paths) for route in MEMBER_ROUTES]
            return {await api.status_for(caller, *route) for caller in callers for route in routes}

    assert asyncio.run(main()) == {403}


def test_a_fault_needs_the_lock_and_a_deadline_and_is_audited(serve):
    async def main():
        async with serve() as api:

            async def ask(caller="n1", **changes):
                return await api.status_for(caller, "POST", "/v1/acceptance/fault", FAULT | changes)

            assert await ask() == 409
            async with api.client.lock(records.MAINTENANCE, ttl_s=600, value="the acceptance test of n1"):
                assert [await ask("n2"), await ask(machine="n3"), await ask(duration_s=3600)] == [409, 409, 400]
                with hold(api.machine.run_dir, DOWN):
                    assert await ask() == 409
                assert not api.faults
                assert await ask() == "ok"
            assert len(api.faults) == 1
            (entry,) = await api.client.get(ENTRIES, prefix=True)
            assert b'"who":"machine:n1","what":"acceptance.kill"' in entry.value

    asyncio.run(main())


def test_a_bundle_has_the_reachable_machines_and_no_secrets(serve, tmp_path):
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "notify.log").write_text("delivery failed url=https://chat.example/hooks/hunter2\n")

    async def collect(archive):
        async with serve() as api:
            for name, url in {"n2": api.machine.url, "n3": f"https://127.0.0.1:{free_ports(1)[0]}"}.items():
                status = records.MachineStatus(name=name, program="0.4.0", url=url)
                await api.client.put(records.ALIVE + name, records.encode(status))
            await api.client.put(SEEDS + "web", '{"user_data": "hunter2"}')
            home = MachineConfig(name="n1", data_dir=str(tmp_path), pki=str(api.machine.pki))
            await Bundle(archive, home, print).collect(api.client)

    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as archive:
        asyncio.run(collect(archive))
    assert b"hunter2" not in buffer.getvalue()
    assert b"PRIVATE KEY" not in buffer.getvalue()
    with tarfile.open(fileobj=io.BytesIO(buffer.getvalue())) as archive:
        files = {member.name.partition("/")[2]: archive.extractfile(member).read().decode() for member in archive}
    assert files["machines/n2/logs/notify.log"] == "delivery failed url=https://chat.example/[redacted]\n"
    assert "not running" in files["machines/n1/commands.txt"]
    assert files["missing.txt"].startswith("n3: ")
    assert {"records.json", "status.json", "doctor.json"} <= files.keys()


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://ann:a@hunter2@db/election",
        "Authorization: Bearer hunter2hunter2",
        'failed password="a \\" hunter2" user=ann',
        '{"secret_key": "hunter2"}',
        'password = "hunter2"',
        "password: hunter2",
        "{'password': 'a hunter2'}",
        r'error="rejected: {\"secret_key\": \"a hunter2\"}" peer=n2',
        r'{"message": "connect failed: password=\"a \\\" hunter2\""}',
        "AWS_SECRET_ACCESS_KEY=hunter2",
        "plasma host run --user 'root:a hunter2' --name n1",
        "plasma s3 serve --secret-key hunter2",
        "plasma-api_0123456789abcdef01234567_hunter2",
        "-----BEGIN EC " + "PRIVATE KEY-----\nhunter2",
    ],
)
def test_secrets_are_redacted(text):
    assert "hunter2" not in redact(text)


def test_ordinary_log_lines_are_not_redacted():
    text = 'token=7 has expired url=https://n1:7350/readyz --token-file /etc/token --key n1.key {"key": "ab"}'
    assert redact(text) == text
