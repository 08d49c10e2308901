"""Who is admitted to the VM API with and without IAM, and that its streams end with the admission."""

import inspect
from types import SimpleNamespace

import pytest
from realm import Installation

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.files.machine_roster import write_roster
from plasmacloud.base.problems import Problem
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.authentication import CLIENT_CERTIFICATE_SCOPE_KEY
from plasmacloud.common.http_api.guard import GRANTS_ACCESS, OPEN_UNLESS_CLOSED, lists, needs
from plasmacloud.console.server.app import follow_page
from plasmacloud.identity.records import Role
from plasmacloud.identity.verifier import MAX_STALE_S
from plasmacloud.operations.api.state_routes import follow_state
from plasmacloud.vmc.api.auth import SECRET, Callers
from plasmacloud.vmc.api.events import list_events
from plasmacloud.vmc.api.waits import Waits
from support.memory_store import MemoryClient, asynchronous

LOOPBACK = Address("127.0.0.1", 1)


def connection_with(method="GET", certificate=None, **headers):
    scope = {"method": method, "path": "/", "state": {}, "extensions": {CLIENT_CERTIFICATE_SCOPE_KEY: certificate}}
    return SimpleNamespace(scope=scope, headers={"host": str(LOOPBACK), **headers}, path_params={})


async def status(callers, options, *request, **headers):
    try:
        await callers.admit(connection_with(*request, **headers), SimpleNamespace(opt=options))
    except Problem as problem:
        return problem.kind.status
    return 200


@asynchronous
async def test_without_iam_changes_and_secrets_need_the_token_and_administration_needs_more():
    callers, read = Callers(Access(LOOPBACK, "right"), None), needs("vm.read")
    for options, method, expected in (
        (read, "GET", [200, 200, 200]),
        (read | SECRET, "GET", [401, 401, 200]),
        (needs("vm.put"), "PUT", [401, 401, 200]),
        (needs("cluster.admin"), "PUT", [401, 401, 403]),
    ):
        tokens = ("", "Bearer righ", "Bearer right")
        assert [await status(callers, options, method, authorization=each) for each in tokens] == expected
    assert await status(callers, read, host="other.example") == 403


@asynchronous
async def test_in_a_closed_cluster_a_certificate_has_full_rights_only_for_a_current_machine(tmp_path):
    async def statuses(verifier, options, token=""):
        callers = Callers(Access(LOOPBACK, token, TlsFiles.of(tmp_path, "n1")), verifier)
        return [await status(callers, options, "GET", each) for each in certificates]

    pki.init_authority(tmp_path)
    holders = [("n1", False), ("ann", True), ("ann", False)]  # The last one is a former machine with a user's name.
    issued = (pki.issue(tmp_path, name, ["127.0.0.1"], client_only=is_user, replace=True) for name, is_user in holders)
    certificates, realm = [*(pki.first_certificate(each.path.read_bytes()) for each in issued), None], Installation()
    write_roster(tmp_path / "n1.machines", {pki.key_digest(certificates[0]): "n1"})
    realm.give("ann", "default", Role.VIEWER)
    for token in ("", "not sent"):
        assert await statuses(None, needs("vm.read"), token) == [200, 401, 401, 401]
    assert await statuses(realm.verifier, lists("vm.read") | OPEN_UNLESS_CLOSED) == [200, 200, 401, 401]
    assert await statuses(realm.verifier, {}) == [200, 403, 401, 401]
    realm.give("ann", "*", Role.ADMIN)
    assert await statuses(realm.verifier, needs("iam.change") | GRANTS_ACCESS) == [200, 403, 401, 401]
    realm.age_s = MAX_STALE_S + 1
    assert (await statuses(realm.verifier, needs("vm.read")))[:2] == [200, 503]


@pytest.mark.parametrize("route", [list_events, follow_state, follow_page], ids=lambda route: route.handler_name)
@asynchronous
async def test_a_stream_sends_nothing_after_its_caller_has_lost_the_role(route):
    realm, client = Installation(), MemoryClient()
    realm.give("ann", "*", Role.VIEWER)
    request = connection_with(authorization=f"Bearer {realm.token()}")
    await Callers(Access(LOOPBACK), realm.verifier).admit(request, route)
    values = {"request": request, "scope": request.scope, "client": client, "waits": Waits(), "page": "/"}
    response = route.fn(**{name: values.get(name) for name in inspect.signature(route.fn).parameters})
    response = await response if inspect.isawaitable(response) else response
    realm.write(dict.fromkeys(realm.directory.bindings))
    async for message in response.iterator:
        assert b"event: live" in message
