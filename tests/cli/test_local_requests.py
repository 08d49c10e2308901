"""Root's commands run the API's handlers in their own process, without any API server, and are audited."""

import asyncio
import contextlib
import pkgutil
import re
import socket
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, patch

import httpx
import msgspec
import pytest
from litestar import Litestar, Request

from plasmacloud import operations, vmc
from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.problems import Problem
from plasmacloud.base.tls import TlsFiles
from plasmacloud.cli.common.auditing import run_audited
from plasmacloud.cli.common.cloud.api_target import ApiTarget
from plasmacloud.client import Client, OutcomeUnknown, RequestRefused, SyncClient
from plasmacloud.client.calls import NO_SPACE
from plasmacloud.common.audit.entries import ENTRIES, HEAD, INTENTS, PREFIX, Entry
from plasmacloud.common.http_api.access import Access, make_access
from plasmacloud.common.http_api.authentication import PEER_SCOPE_KEY
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.route_loading import routes_in
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.decisions import Decision
from plasmacloud.operations.api.app import make_app
from plasmacloud.operations.api.local import find_route
from plasmacloud.operations.api.route_table import OPERATIONS_ROUTES
from plasmacloud.rpc.status import StatusCode
from plasmacloud.vmc.api.auth import Callers
from plasmacloud.vmc.api.route_table import VM_ROUTES
from support.cli import Cli

NOT_LOCAL = re.compile(
    r"/v1/site|"  # Replication between sites needs a running API server anyway.
    r"/v1/(state|events|networks|routers|security-groups|floating|load-bal|ports)|.*/(location|console|screen|usage|ports)"
)
"""Commands read these from the store and the hosts, or change them through ``/v1/topology/edits``."""


@pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
def test_a_request_reaches_the_same_handler_as_on_a_server():
    with patch.object(Litestar, "__init__", autospec=True, side_effect=Litestar.__init__) as created:
        make_app(MagicMock(), MagicMock(), make_access(listen="127.0.0.1:1"))
    routes = [
        it for it in created.call_args.args[0].routes if it.path.startswith("/v1/") and not NOT_LOCAL.match(it.path)
    ]
    assert len(routes) > 50
    for route in routes:
        for handler in getattr(route, "route_handlers", ()):
            for method in handler.http_methods - {"OPTIONS"}:
                local, parameters = find_route(method, re.sub(r"{.*?}", "a%40b", route.path))
                assert local.handler_name == handler.handler_name
                assert parameters == dict.fromkeys(route.path_parameters, "a@b")


@pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
def test_a_server_without_iam_refuses_to_administer_other_services():
    async def send(method, path):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1:1") as http:
            return await http.request(method, path)

    app = make_app(MagicMock(), MagicMock(), make_access(listen="127.0.0.1:1"))
    for request in ("GET /v1/s3/keys", "DELETE /v1/flaredb/tenants/shop", "DELETE /v1/pools/ceph"):
        response = asyncio.run(send(*request.split()))
        assert (response.status_code, "uses IAM" in response.text) == (403, True)


@pytest.mark.parametrize("action", ["cluster.admin", "iam.change"])
@pytest.mark.parametrize(
    ("token", "client_ca", "store_ca", "is_admitted"),
    [
        ("shared", "", "", False),
        ("shared", "ca", "ca", False),
        ("", "other", "ca", False),
        ("", "", "ca", False),
        ("", "ca", "ca", True),
        ("", "", "", True),
    ],
)
def test_without_iam_only_callers_that_the_store_trusts_administer(action, token, client_ca, store_ca, is_admitted):
    tls, store_tls = (TlsFiles(authority=Path(ca)) if ca else None for ca in (client_ca, store_ca))
    callers = Callers(Access(Address("127.0.0.1", 1), token, tls), None, store_tls)
    headers = [(b"host", b"127.0.0.1"), (b"authorization", f"Bearer {token}".encode())]
    peer = {"subject": [[("commonName", "ann")]]} if client_ca and not token else None
    scope = {"type": "http", "method": "POST", "headers": headers, "state": {}, "extensions": {PEER_SCOPE_KEY: peer}}

    def admits(action):
        try:
            asyncio.run(callers.admit(Request(scope), MagicMock(opt=needs(action))))
        except Problem:
            return False
        return True

    assert (admits("cluster.change"), admits(action)) == (True, is_admitted)


@pytest.mark.parametrize("action", ["cluster.read", "cluster.admin"])
@pytest.mark.parametrize(("machine", "token"), [("m1", ""), ("", ""), ("", "shared"), ("", "other")])
def test_a_closed_cluster_without_iam_admits_only_its_machines_and_its_token(monkeypatch, action, machine, token):
    roster = MagicMock(closed=True, machine_of=lambda _: machine)
    monkeypatch.setattr(f"{Callers.__module__}.roster_of", lambda _: roster)
    headers = [(b"host", b"127.0.0.1"), (b"authorization", b"Bearer shared")]
    request = Request({"type": "http", "method": "GET", "headers": headers, "state": {}})
    callers = Callers(Access(Address("127.0.0.1", 1), token, None), None)
    is_admitted = machine or (token, action) == ("shared", "cluster.read")
    with contextlib.nullcontext() if is_admitted else pytest.raises(Problem):
        asyncio.run(callers.admit(request, MagicMock(opt=needs(action))))


@pytest.fixture
def keys(store):
    with SyncClient([store.address]) as client:
        yield client
        client.delete("/plasmacloud/", prefix=True)


@pytest.fixture
def root(store):
    return Cli("--endpoints", store.address, env={"SUDO_USER": "ann"})


def test_changes_are_audited_with_the_local_account_and_reads_are_not(keys, root):
    root.ok("cluster", "failover", "reset")
    assert not keys.get(PREFIX, prefix=True).kvs, "a store without an audit log gets none"

    keys.put(HEAD, "{}")
    root.ok("cluster", "failover", "reset")
    root.ok("host", "list")
    root.fails("vm", "create", "ticker", "web", "--pool", "missing", exit_code=3)
    root.ok("s3", "user", "create", "shop")
    entries = [msgspec.json.decode(it.value, type=Entry) for it in keys.get(ENTRIES, prefix=True)]
    assert [(it.what, it.outcome) for it in entries] == [
        ("cluster.admin *", "done"),
        ("vm.put default/web", "refused"),
        ("s3 user create shop", "done"),
    ]
    assert all(it.who.startswith("local:ann@") for it in entries)
    assert not keys.get(INTENTS, prefix=True).kvs


def test_changes_to_the_store_are_audited_on_a_machine_without_their_values(keys, root, store, tmp_path):
    (tmp_path / "server").mkdir()
    (tmp_path / "server" / "endpoints").write_text(store.address)
    (config := tmp_path / "server.toml").write_text(f'name = "n1"\ndata-dir = "{tmp_path}"\n[store]\n')
    machine = Cli(env={"PLASMA_SERVER_CONFIG": str(config), "PLASMA_ENDPOINTS": None})
    keys.put(HEAD, "{}")
    root.ok("kv", "put", "elsewhere", "secret")
    for command in ("kv put door secret", "kv get door", "kv del --prefix do", "chainfire role add jobs"):
        machine.ok(*command.split())
    entries = [msgspec.json.decode(it.value, type=Entry) for it in keys.get(ENTRIES, prefix=True)]
    assert [it.what for it in entries] == ["kv put door", "kv del do --prefix", "chainfire role add jobs"]


def test_a_url_without_a_scheme_stays_out_of_the_audit_log(keys, root):
    keys.put(HEAD, "{}")
    root.fails(
        "flaredb", "tenant", "replicate", "shop", "ann:secret@127.0.0.1:1/write", exit_code=ConfigError.exit_code
    )
    entries = [msgspec.json.decode(it.value, type=Entry) for it in keys.get(ENTRIES, prefix=True)]
    assert [it.what for it in entries] == ["flaredb tenant replicate shop"]


def test_a_command_that_returns_a_failing_status_is_audited_as_failed(keys, root, monkeypatch):
    keys.put(HEAD, "{}")
    monkeypatch.setattr(
        "plasmacloud.cli.common.settings.run_audited",
        lambda settings, ctx, _: run_audited(settings, ctx, lambda: ExitCode.INCOMPLETE),
    )
    root("s3", "user", "create", "shop")
    assert [msgspec.json.decode(it.value, type=Entry).outcome for it in keys.get(ENTRIES, prefix=True)] == ["failed"]


def test_the_intent_is_stored_before_the_change(keys, root, monkeypatch):
    async def resume(client):
        assert len((await client.get(INTENTS, prefix=True)).kvs) == 1

    keys.put(HEAD, "{}")
    monkeypatch.setattr("plasmacloud.vmc.service.failover.resume", resume)
    root.ok("cluster", "failover", "resume")


@pytest.mark.parametrize(
    "error", [OutcomeUnknown(NO_SPACE), RequestRefused(NO_SPACE, code=StatusCode.RESOURCE_EXHAUSTED, reason=NO_SPACE)]
)
def test_a_full_store_still_accepts_a_command_that_only_deletes(keys, root, monkeypatch, error):
    keys.put(HEAD, "{}")
    root.ok("cluster", "failover", "set", "--lease", "9s")
    monkeypatch.setattr(Client, "put", AsyncMock(side_effect=error))
    root.ok("cluster", "failover", "reset")
    assert root.json("cluster", "failover", "show")["lease_s"] is None


def test_taking_and_verifying_a_backup_are_audited(keys, root, tmp_path):
    keys.put(HEAD, "{}")
    root.ok("backup", "key", key := tmp_path / "key")
    root.ok("backup", "run", "--key-file", key, tmp_path / "nas", "--no-trial")
    root.ok("backup", "verify", "--key-file", key, tmp_path / "nas")
    entries = [msgspec.json.decode(it.value, type=Entry) for it in keys.get(ENTRIES, prefix=True)]
    assert [it.what.split()[:2] for it in entries] == [["backup", "run"], ["backup", "verify"]]


def test_a_machine_whose_api_is_down_serves_backup_requests_itself(keys, root, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        target = ApiTarget((f"http://127.0.0.1:{closed.getsockname()[1]}",), timeout_s=60)
        monkeypatch.setattr("plasmacloud.cli.common.cloud.choice.own_api", lambda _: target)
        assert root.json("backup", "destination", "list") == []


def test_forbidding_an_action_of_a_service_restricts_its_administrative_routes(keys, root, tmp_path):
    (rules := tmp_path / "rules.yml").write_text("groups: []")
    root.ok("s3", "bucket", "create", "kept", "--project", "bank")
    for command, *forbidden in (
        ("s3 bucket create new", "s3.admin", "default", "new"),
        ("s3 bucket set kept --project shop", "s3.admin", "bank", "kept"),
        ("s3 bucket set kept --project shop", "s3.admin", "shop", "kept"),
        ("s3 bucket delete kept", "s3.admin", "bank", "kept"),
        *((f"s3 {words}", "s3.admin", "*", "") for words in ("user list", "user delete ann", "remove n1", "heal")),
        *((f"s3 {words}", "s3.read", "*", "") for words in ("bucket list", "lost", "bucket replication")),
        ("s3 bucket demote kept --yes", "s3.admin", "bank", "kept"),
        *((f"flaredb tenant {verb} bank", "metrics.read", "bank", "") for verb in ("replication", "compare")),
        *(
            (f"flaredb tenant {words} bank", "metrics.write", "bank", "")
            for words in ("promote --yes", "switchover", "replication --clear-refused")
        ),
        *((f"backup {verb} cluster://default", "backup.read", "*", "") for verb in ("list", "verify", "catalog")),
        ("backup delete cluster://default store-20261223T060000Z", "backup.delete", "*", ""),
        ("backup prune cluster://default", "backup.delete", "*", ""),
        ("backup restore-bucket cluster://default kept", "backup.restore", "*", ""),
        ("backup restore-bucket cluster://default kept --as new", "s3.read", "bank", "kept"),
        ("backup restore-bucket cluster://default gone --as kept", "s3.write", "bank", "kept"),
        ("flaredb tenant create bank", "metrics.write", "bank", ""),
        ("flaredb tenant delete bank --yes", "metrics.delete", "bank", ""),
        ("flaredb tenant set bank --retention 1d", "metrics.delete", "bank", ""),
        ("flaredb tenant set bank --rollup 1h:shop", "metrics.read", "bank", ""),
        ("flaredb tenant set bank --rollup 1h:shop", "metrics.write", "shop", ""),
        *((f"flaredb tenant rules bank {rules}", action, "bank", "") for action in ("metrics.read", "metrics.write")),
    ):
        actor = Actor("ann", lambda *asked, forbidden=forbidden: Decision(allowed=[*asked] != forbidden, why="policy"))
        with patch("plasmacloud.common.http_api.guard.UNRESTRICTED", actor):
            assert "error: policy" in root(*command.split()).stderr, command
    root.ok("s3", "bucket", "delete", "kept")
    actor = Actor("ann", lambda _, project, __: Decision(allowed=project != "bank", why=""), lambda: ["bank"])
    with patch("plasmacloud.common.http_api.guard.UNRESTRICTED", actor):
        assert "in every project" in root("backup", "restore-bucket", "cluster://default", "kept").stderr


@pytest.mark.parametrize(
    "words", ["list --of ../other", "verify --of clusters/0123", "list --of vms/..", "restore-bucket ../x"]
)
def test_a_source_cannot_lead_out_of_the_clusters_backups(root, words):
    verb, *rest = words.split()
    assert "is not a backup source" in root("backup", verb, "cluster://default", *rest).stderr


@pytest.mark.parametrize(("package", "table"), [(vmc.api, VM_ROUTES), (operations.api, OPERATIONS_ROUTES)])
def test_every_module_with_routes_is_in_its_route_table(package, table):
    modules = (each.name for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}."))
    assert set(filter(routes_in, modules)) == table.keys()
