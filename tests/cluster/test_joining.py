"""A machine comes in by a real gate, with a real store behind it; also when it is interrupted, and not when refused."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from plasmacloud.base import pki
from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.process import free_ports
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.client import Client
from plasmacloud.cluster.join import client as joining
from plasmacloud.cluster.join.admission import PROTOCOL, STORE, JoinRequest, Refused
from plasmacloud.cluster.join.client import JoiningMachine, ask_to_join
from plasmacloud.cluster.join.server import call_back
from plasmacloud.cluster.join.token import JoinToken, decode_token
from plasmacloud.cluster.join.token_store import make_token
from plasmacloud.cluster.leave import forget
from plasmacloud.cluster.machine_api import make_app
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.membership.requests import send_authority_key
from plasmacloud.cluster.records import TOKENS
from plasmacloud.cluster.registration import Machine, keep_certificate, keep_registered
from plasmacloud.cluster.witness import read_witnesses
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.control.zone_records import read_zones
from plasmacloud.operations.maintenance.zone_assignment import assign_zone
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until_async

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
GATE, NEW = "127.0.0.1", "127.0.0.1"


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    with ChainFire(tmp_path_factory.mktemp("store")) as server:
        yield server


@pytest.fixture(autouse=True)
def _long_call_back_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plasmacloud.cluster.join.server.CALL_BACK_S", DEADLINE_S)


class Cluster:
    """One machine that lets others in."""

    def __init__(self, client: Client, machine: Machine) -> None:
        self.client = client
        self.machine = machine

    async def token(self) -> JoinToken:
        assert self.machine.pki is not None
        authority = pki.fingerprint((self.machine.pki / "ca.crt").read_bytes())
        return decode_token(await make_token(self.client, authority, 60.0))


@asynccontextmanager
async def a_cluster(store: ChainFire, directory: Path) -> AsyncIterator[Cluster]:
    (port,) = free_ports(1)
    certificates = directory / "gate"
    pki.init_authority(certificates)
    pki.issue(certificates, "n1", [GATE])
    machine = Machine(name="n1", url=f"https://{GATE}:{port}", run_dir=directory, pki=certificates)
    files = machine.tls
    assert files is not None
    access = make_access(
        listen=f"{GATE}:{port}", tls_cert=files.certificate, tls_key=files.key, client_ca=files.authority
    )
    async with Client(store.endpoints, timeout=DEADLINE_S) as client:
        await client.delete("/plasmacloud/", prefix=True)
        with bind(access.listen) as listener:
            http = HttpServer(make_app(client, machine, access, insecure=True), access.tls)
            tasks = [
                asyncio.ensure_future(http.serve(sockets=[listener])),
                asyncio.ensure_future(keep_registered(client, machine)),
            ]
            try:
                yield Cluster(client, machine)
            finally:
                http.stop()
                tasks[1].cancel()
                await asyncio.gather(*tasks, return_exceptions=True)


def newcomer(directory: Path, name: str = "n2", **changes: object) -> JoiningMachine:
    made = JoiningMachine(name, NEW, tuple(free_ports(2)), directory / name, ())
    return made._replace(**changes)  # type: ignore[arg-type]


def test_an_interrupted_join_is_finished_by_the_same_command(
    store: ChainFire, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with a_cluster(store, tmp_path) as cluster:
            token, machine = await cluster.token(), newcomer(tmp_path)

            with monkeypatch.context() as cut:  # the answer is lost
                cut.setattr(joining, "_install", _interrupt)
                with pytest.raises(InterruptedError):
                    await ask_to_join(token, machine)
            assert not (machine.pki / "n2.crt").exists()
            assert [each.name for each in await list_machines(cluster.client)] == ["n1", "n2"]

            answer, address = await ask_to_join(token, machine)
            assert address == NEW
            assert STORE in answer.roles
            assert answer.insecure
            assert answer.endpoints == tuple(store.endpoints)
            assert pki.verify_issued(machine.pki, pki.read_certificate(machine.pki / "n2.crt"))
            assert (machine.pki / "ca.key").read_bytes() == (tmp_path / "gate" / "ca.key").read_bytes()

            with pytest.raises(Refused, match="already used by n2"):
                await ask_to_join(token, newcomer(tmp_path, "n3"))
            assert list((tmp_path / "n3").iterdir()) == []

    asyncio.run(story())


def test_a_witness_gets_no_ca_key_and_its_zone_lasts_until_it_leaves(store, tmp_path):
    async def story():
        async with a_cluster(store, tmp_path) as cluster:
            machine = newcomer(tmp_path, zone="far", witness=True)
            answer, _ = await ask_to_join(await cluster.token(), machine)
            assert (answer.roles, answer.authority_key) == ((STORE,), "")
            assert await read_witnesses(cluster.client) == {"n2"}
            with pytest.raises(ConfigError, match="machine 'n9' does not exist"):
                await assign_zone(cluster.client, "near", ["n1", "n9"])
            assert await read_zones(cluster.client) == {"n2": "far"}
            await assign_zone(cluster.client, "near", ["n1", "n1"])
            await forget(cluster.client, "n2")
            assert await read_zones(cluster.client) == {"n1": "near"}

    asyncio.run(story())


def test_the_ca_key_is_sent_only_to_the_machine_with_the_recorded_key(store, tmp_path):
    async def story():
        async with a_cluster(store, tmp_path) as cluster:
            tls, address, key = cluster.machine.tls, parse_address(cluster.machine.url), cluster.machine.pki / "ca.key"
            copy = key.rename(tmp_path / "copy")
            with pytest.raises(PlasmaError, match="another machine answers"):
                await send_authority_key(copy, address, "another key", tls)
            assert not key.exists()
            await send_authority_key(copy, address, pki.key_digest(tls.certificate), tls)
            await ask_to_join(await cluster.token(), newcomer(tmp_path))

    asyncio.run(story())


def _interrupt(*_: object) -> None:
    raise InterruptedError


def test_only_three_of_several_concurrent_joiners_get_the_store_role(store: ChainFire, tmp_path: Path) -> None:
    async def story() -> None:
        async with a_cluster(store, tmp_path) as cluster:
            names = ("n2", "n3", "n4", "n5")
            machines = [newcomer(tmp_path, name, address=f"127.0.0.{name[1]}") for name in names]
            joining = [ask_to_join(await cluster.token(), machine) for machine in machines]
            answers = await asyncio.gather(*joining)
            assert sum(STORE in answer.roles for answer, _ in answers) == 3

    asyncio.run(story())


def test_a_join_that_has_waited_too_long_in_the_queue_asks_again(store, tmp_path, monkeypatch):
    limits_s = [DEADLINE_S, 0]

    async def set_next_limit(_asked):
        monkeypatch.setattr("plasmacloud.cluster.join.server._QUEUE_S", limits_s.pop())

    async def story():
        async with a_cluster(store, tmp_path) as cluster:
            await ask_to_join(await cluster.token(), newcomer(tmp_path))

    monkeypatch.setattr("plasmacloud.cluster.join.server.call_back", set_next_limit)
    monkeypatch.setattr(joining, "_RETRY_S", 0)
    asyncio.run(story())
    assert limits_s == []


def test_a_refused_join_leaves_no_files_or_records(store: ChainFire, tmp_path: Path) -> None:
    async def story() -> None:
        async with a_cluster(store, tmp_path) as cluster:
            token = await cluster.token()

            other = token.__class__(token.ask, token.secret, b"x" * 32, token.until_s)
            with pytest.raises(Refused, match="is not in the cluster that issued the token"):
                await ask_to_join(other, newcomer(tmp_path))

            with socket.create_server((NEW, 0)) as taken:
                busy = newcomer(tmp_path, ports=(taken.getsockname()[1],))
                with pytest.raises(Refused, match="cannot listen on"):
                    await ask_to_join(token, busy)

            closed = token.__class__((f"{GATE}:{free_ports(1)[0]}",), token.secret, token.authority, token.until_s)
            with pytest.raises(ConfigError, match="no machine of the cluster answers"):
                await ask_to_join(closed, newcomer(tmp_path))

            assert [each.name for each in await list_machines(cluster.client)] in ([], ["n1"])
            assert not (tmp_path / "n2").exists() or list((tmp_path / "n2").iterdir()) == []
            await ask_to_join(token, newcomer(tmp_path))  # the token is still good

    asyncio.run(story())


def test_an_unreachable_machine_cannot_join() -> None:
    """The join server checks that it can connect to the address that the machine announces."""
    closed, open_port = free_ports(2)
    asked = JoinRequest(
        protocol=PROTOCOL,
        release_level=LEVEL,
        secret="0" * 32,
        name="n2",
        address=NEW,
        ports=(closed, open_port),
        proof="me",
        now_s=0.0,
        request="",
    )

    async def story(said: bytes) -> None:
        async def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(said)
            writer.close()

        async with await asyncio.start_server(answer, NEW, open_port):
            await call_back(asked)

    with pytest.raises(Refused, match=f"{NEW}:{closed}: connection refused$") as caught:
        asyncio.run(story(b"me"))
    assert "--address" in (caught.value.hint or "")
    with pytest.raises(Refused, match=f"{NEW}:{open_port}: another machine answers"):
        asyncio.run(story(b"somebody else"))


def test_a_certificate_is_renewed_by_a_machine_with_the_ca_key(
    store: ChainFire, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        async with a_cluster(store, tmp_path) as cluster:
            asked = newcomer(tmp_path, roles=("host",))
            await ask_to_join(await cluster.token(), asked)
            assert not (asked.pki / "ca.key").exists()
            machine = Machine(name="n2", url="", run_dir=tmp_path, pki=asked.pki)
            request = pki.request_certificate(asked.pki, "n2")
            hosts = [NEW, "10.9.0.2", "n2", "n2.example"]
            before = pki.install(asked.pki, "n2", pki.sign_request(cluster.machine.pki, request, hosts))

            monkeypatch.setattr("plasmacloud.cluster.registration.now", lambda: datetime.now(UTC) + timedelta(days=300))
            renewing = asyncio.ensure_future(keep_certificate(cluster.client, machine))
            await wait_until_async(lambda: pki.read_certificate(asked.pki / "n2.crt").serial != before.serial)
            renewing.cancel()
            assert set(pki.read_certificate(asked.pki / "n2.crt").hosts) == set(hosts)
            assert pki.verify_issued(asked.pki, pki.read_certificate(asked.pki / "n2.crt"))

    asyncio.run(story())


@pytest.mark.parametrize("is_used", [False, True])
def test_a_token_expires_in_the_store_whatever_the_clock_of_the_joining_machine_says(store, tmp_path, is_used):
    async def story():
        async with a_cluster(store, tmp_path) as cluster:
            token = await cluster.token()
            if is_used:
                await ask_to_join(token, newcomer(tmp_path))
            (stored,) = await cluster.client.get(TOKENS, prefix=True)
            assert stored.lease
            assert (await cluster.client.lease_time_to_live(stored.lease)).ttl_s <= 60
            await cluster.client.lease_revoke(stored.lease)
            with pytest.raises(Refused, match="has expired"):
                await ask_to_join(token, newcomer(tmp_path, "n3"))

    asyncio.run(story())


def test_a_further_ca_in_the_bundle_is_trusted_only_after_the_ca_of_the_token_has_vouched_for_it(store, tmp_path):
    async def story():
        async with a_cluster(store, tmp_path) as cluster:
            file, token = cluster.machine.pki / "ca.crt", await cluster.token()
            own, other = file.read_bytes(), pki.init_authority(tmp_path / "other", name="other").path.read_bytes()
            file.write_bytes(other + own)
            with pytest.raises(ConfigError, match=r"no machine of the cluster answers.*certificate"):
                await ask_to_join(replace(token, authority=pki.fingerprint(other)), newcomer(tmp_path))
            assert not (tmp_path / "n2" / "ca.crt").exists()
            file.write_bytes(own + other)
            await ask_to_join(token, newcomer(tmp_path))
            assert (tmp_path / "n2" / "ca.crt").read_bytes() == own + other

    asyncio.run(story())
