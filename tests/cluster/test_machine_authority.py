"""Only a token makes a machine, only that machine gets its certificate, and only current machines give orders."""

import asyncio
import base64
import ssl
from base64 import b64encode

import httpx
import pytest
from msgspec.structs import replace
from realm import Installation

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.machine_roster import write_roster
from plasmacloud.base.release_levels import PREVIOUS_LEVEL
from plasmacloud.cluster import machine_api, records
from plasmacloud.cluster.join.admission import PROTOCOL, JoinAnswer, JoinRequest, Refused
from plasmacloud.cluster.join.server import JoinService
from plasmacloud.cluster.join.token import name_of
from plasmacloud.cluster.leave import forget, give_up_authority
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.registration import Machine
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.authentication import CLIENT_CERTIFICATE_SCOPE_KEY, PEER_SCOPE_KEY
from plasmacloud.control.cluster_level import advance
from plasmacloud.identity.records import Role
from support.memory_store import MemoryClient, asynchronous
from support.races import each_race

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

SECRET = bytes(16)


def join_request(directory, name, certified_name=None):
    request = pki.request_certificate(directory / "keys", certified_name or name).decode()
    return JoinRequest(
        protocol=PROTOCOL,
        secret=SECRET.hex(),
        name=name,
        address=f"127.0.0.{name[1]}",
        ports=(),
        proof="",
        now_s=0,
        request=request,
        release_level=PREVIOUS_LEVEL,
    )


@pytest.fixture
def client():
    asyncio.run((client := MemoryClient()).put(records.TOKENS + name_of(SECRET), records.encode(records.TokenRecord())))
    return client


@pytest.fixture
def service(client, tmp_path):
    pki.init_authority(tmp_path)
    return JoinService(client, tmp_path, insecure=False)


@pytest.mark.parametrize("error", ["already used", "has expired", "already exists", "release level"])
@asynchronous
async def test_a_join_is_refused_if_its_token_its_name_or_the_level_changes_before_the_commit(
    client, service, tmp_path, error
):
    namesake = records.encode(records.MachineRecord(name="n2", address="", key="other", roles=()))
    rivals = {
        "already used": lambda: JoinService(client, tmp_path, insecure=False).admit(join_request(tmp_path, "n3"), 0),
        "has expired": lambda: client.delete(records.TOKENS, prefix=True),
        "already exists": lambda: client.put(records.MACHINES + "n2", namesake),
        "release level": lambda: advance(client),
    }
    for race in each_race():
        await client.delete("/", prefix=True)
        await client.put(records.TOKENS + name_of(SECRET), records.encode(records.TokenRecord()))
        with race.against(client, rivals[error]):
            (outcome,) = await asyncio.gather(service.admit(join_request(tmp_path, "n2"), 0), return_exceptions=True)
        assert isinstance(outcome, Refused if race.has_rival_run else JoinAnswer)
        assert error in str(outcome) or not race.has_rival_run


@asynchronous
async def test_a_machine_gets_a_certificate_only_for_its_own_name_and_key_and_only_until_it_leaves(
    client, service, tmp_path
):
    own, foreign = join_request(tmp_path, "n2"), join_request(tmp_path, "n2", "root")
    first, *lines, last = own.request.splitlines()
    altered = b64encode(base64.b64decode("".join(lines)).replace(b"\x02n2", b"\x02n3", 1)).decode()
    with pytest.raises(ConfigError, match="not signed with its own key"):
        await service.admit(replace(own, name="n3", request=f"{first}\n{altered}\n{last}\n"), 0)
    with pytest.raises(Refused, match="is for 'root'"):
        await service.admit(foreign, 0)
    await client.put(records.CLOSED)
    assert list((await service.admit(own, 0)).roster.values()) == ["n2"]
    assert not pki.parse_certificate(await service.renew(own.request.encode(), "n2")).is_authority
    with pytest.raises(Refused):
        await service.renew(foreign.request.encode(), "n2")
    await forget(client, "n2")
    with pytest.raises(Refused):
        await service.renew(own.request.encode(), "n2")


@asynchronous
async def test_48_simultaneous_joins_all_succeed_without_a_conflict(client, service, tmp_path):
    requests, commits, txn = [], [], client.txn
    for number in range(2, 50):
        secret = number.to_bytes(16)
        await client.put(records.TOKENS + name_of(secret), records.encode(records.TokenRecord()))
        requests.append(replace(join_request(tmp_path, f"n{number}"), secret=secret.hex(), address=f"127.0.0.{number}"))

    async def interleaved(request):
        await asyncio.sleep(0)
        commits.append(result := await txn(request))
        return result

    client.txn = interleaved
    answers = await asyncio.gather(*(service.admit(request, 0) for request in requests))
    assert sum(bool(answer.authority_key) for answer in answers) == 3
    assert all(result.succeeded for result in commits)


def test_a_wrong_key_does_not_replace_the_ca_key(service, tmp_path):
    pki.request_certificate(tmp_path, "n2")
    before = (tmp_path / "ca.key").read_bytes()
    for wrong in (b"text", (tmp_path / "n2.key").read_bytes()):
        with pytest.raises(ConfigError):
            pki.install_authority_key(tmp_path, wrong)
    assert (tmp_path / "ca.key").read_bytes() == before


def test_a_received_ca_key_and_the_own_key_are_private(service, tmp_path):
    pki.request_certificate(directory := tmp_path / "n2", "n2")
    pki.install(directory, "ca", (tmp_path / "ca.crt").read_bytes())
    pki.install_authority_key(directory, (tmp_path / "ca.key").read_bytes())
    assert [file.stat().st_mode & 0o777 for file in directory.glob("*.key")] == [0o600] * 2


@pytest.mark.parametrize("closed", [True, False])
@asynchronous
async def test_only_a_machine_can_halt_another_and_only_monitors_read_its_state(client, service, tmp_path, closed):
    async def status(name, line, **headers):
        async def over_tls(scope, *channels):
            certificate = name and ssl.PEM_cert_to_DER_cert((tmp_path / f"{name}.crt").read_text())
            peer = {
                CLIENT_CERTIFICATE_SCOPE_KEY: certificate,
                PEER_SCOPE_KEY: name and {"subject": [[("commonName", name)]]},
            }
            await app(scope | {"extensions": peer}, *channels)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(over_tls), base_url="https://127.0.0.1:1") as http:
            return (await http.request(*line.split(), json={}, headers=headers)).status_code

    for name in ("n1", "n2", "former", "ann"):
        pki.issue(tmp_path, name, ["127.0.0.1"], client_only=name == "ann")
    await service.admit(join_request(tmp_path, "n2"), 0)
    if closed:
        write_roster(tmp_path / "n1.machines", {pki.key_digest(tmp_path / "n2.crt"): "n2"})
    realm, machine = Installation(), Machine(name="n1", url="", run_dir=tmp_path, pki=tmp_path)
    realm.give("ann", "*", Role.ADMIN)
    app = machine_api.make_app(
        client, machine, make_access(listen="127.0.0.1:1"), insecure=False, verifier=realm.verifier
    )
    admitted, callers = 404, ("n2", "ann", "former", None)  # No supervisor is running.
    assert [await status(name, "PUT /v1/halt") for name in callers] == [admitted, 401, 401, 401]
    assert await status("n2", "PUT /v1/halt", origin="https://other.example") == 403
    if closed:
        assert [await status(name, "GET /v1/roles") for name in callers] == [admitted, admitted, 401, 401]
        assert await status("ann", "POST /v1/certificate") == 401
        assert await status("ann", "GET /v1/acceptance/payload") == 403


@asynchronous
async def test_a_leaving_machine_deletes_the_ca_key_unless_it_has_the_last_copy(client, service, tmp_path):
    for name, admits, is_kept in (("n1", True, True), ("n2", False, True), ("n3", True, False)):
        record = records.MachineRecord(name=name, address="", key="", roles=())
        status = records.MachineStatus(name=name, program="", url="", admits=admits)
        await client.put(records.MACHINES + name, records.encode(record))
        await client.put(records.ALIVE + name, records.encode(status))
        await give_up_authority(client, MachineConfig(name="n1", pki=str(tmp_path)))
        assert (tmp_path / "ca.key").exists() == is_kept
