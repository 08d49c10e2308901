"""The running APIs keep their contracts: two teams stay apart on every route, and the OpenAPI documents are exact."""

import contextlib
import importlib
import json
import os
import re
import socket
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from route_tables import route_tables
from running_plane import RunningPlane
from team_site import TeamSite

from plasmacloud.client import SyncClient
from plasmacloud.common.http_api.guard import requirement_of
from support.wait import wait_until

pytestmark = pytest.mark.extended

VM, NETWORK = "hushvm@shop", "hushnet@shop"
SECRETS = re.compile(r"hush\w+")
"""Matches everything that belongs to the project shop."""
VOLATILE = re.compile(r"/plasmacloud/(iam/v1/(audit/|public/served)|assessment/|release/)")


class Site(TeamSite):
    urls: dict[str, str]
    tokens: dict[str, str]
    documents: dict[str, Any]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    with socket.socket() as refusing, pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        refusing.bind(("127.0.0.1", 0))  # Routes that contact the scripted pool must not reach anything else.
        patch.setattr("scripted_plane.POOL_ADDRESS", f"127.0.0.1:{refusing.getsockname()[1]}")
        patch.setattr("scripted_plane.FEATURES", ())
        stack.enter_context(site)
        site.start_iam()
        for project in ("shop", "blog"):
            site.ok("PUT", f"{site.iam}/v1/projects/{project}", {})
        roles = {"hushadmin": ("admin", "shop"), "blogger": ("admin", "blog"), "local": ("admin", "default")}
        site.tokens = {
            name: site.add_account(name, *has) for name, has in (roles | {"auditor": ("viewer", "*")}).items()
        }
        api = site.serve("vm", "serve", "--iam")
        console = site.serve("console", "serve", "--iam", "--iam-server", site.iam)
        site.urls = {"api": api, "iam": site.iam, "console": console}
        site.documents = {name: site.ok("GET", f"{site.urls[name]}/schema/openapi.json") for name in ("api", "iam")}
        own = site.tokens["hushadmin"]
        site.ok("PUT", f"{api}/v1/networks/{NETWORK}", {"subnet": "10.7.0.0/24"}, own)
        spec = {"image": "ticker", "tags": ["hushtag"], "cloud_init": {"user_data": "#cloud-config\n# hushseed"}}
        assert site.ok("PUT", f"{api}/v1/vms/{VM}?wait=30s", spec, own)["status"]["state"] == "running"
        yield site


def urls_of(site: Site, app: str, path: str) -> Iterator[str]:
    """Yield a route's URLs for the objects of shop, named in each way that the API offers."""
    name = "h1" if "hosts/" in path else "default" if "pools/" in path else NETWORK if "networks" in path else VM
    values = defaultdict(lambda: "x", name=name, project="shop", subject=VM, kind="migration", disk="root", port="22")
    url = site.urls[app] + path.format_map(values)
    yield url
    yield f"{url}?project=shop&page=/vms"
    if "{name}" in path and name != "h1":
        yield url.replace("@shop", "") + "?project=shop"


def read(site: Site, url: str, token: str) -> tuple[int, str]:
    """Return a response, or the beginning of a stream."""
    text = ""
    with site.http.stream("GET", url, headers={"Authorization": f"Bearer {token}"}) as answer:
        for chunk in answer.iter_text():
            text += chunk
            if "event-stream" in answer.headers["content-type"] and text.endswith(("\n\n", "\r\n\r\n")):
                break
    return answer.status_code, text


def example(schema: Any, document: Any, key: str = "") -> Any:
    """Return a minimal value of a schema, whose names are those of shop's objects."""
    if "$ref" in schema:
        return example(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]], document, key)
    if "anyOf" in schema:
        return example(schema["anyOf"][0], document, key)
    if "enum" in schema:
        return schema["enum"][0]
    match schema.get("type"):
        case "object" if "properties" in schema:
            return {name: example(schema["properties"][name], document, name) for name in schema.get("required", ())}
        case "object":
            return {VM: example(schema.get("additionalProperties", {}), document)}
        case "array":
            return [example(schema.get("items", {}), document, key)]
        case "integer" | "number":
            return schema.get("minimum", 1)
        case "boolean":
            return True
    return {"image": "ticker", "subnet": "10.8.0.0/24", "kind": "network"}.get(key, VM)


def stored(site: Site) -> dict[str, bytes]:
    with SyncClient(site.store.endpoints) as client:
        found = {kv.key.decode(): kv.value for kv in client.get("/", prefix=True).kvs}
    return {key: value for key, value in found.items() if not VOLATILE.match(key)}


@pytest.mark.parametrize("app", ["api", "iam", "console"])
def test_no_route_shows_a_team_the_objects_of_another(site: Site, app: str) -> None:
    leaks, shown = [], 0
    for method, path, _ in route_tables()[app]:
        for url in urls_of(site, app, path) if method == "GET" else ():
            for outsider in ("blogger", "local"):
                status, text = read(site, url, site.tokens[outsider])
                found = {word for word in SECRETS.findall(text) if word not in url}
                if found or status == 500 or (status == 200 and "@shop" in url and "{name}" in path):
                    leaks.append(f"{outsider}: {url}: {status} {found}")
            shown += "{" not in path and bool(SECRETS.search(read(site, url, site.tokens["hushadmin"])[1]))
    assert not leaks
    assert shown >= 2, "the team itself must see its objects, or this test looks for the wrong words"


@pytest.mark.parametrize("app", ["api", "iam", "console"])
def test_no_route_lets_an_outsider_or_a_viewer_change_a_project(site: Site, app: str) -> None:
    wrong, document = [], site.documents.get(app, {"paths": {}})
    for method, path, handler in route_tables()[app]:
        if method == "GET" or requirement_of(handler).action in ("open", "identified"):
            continue
        described = document["paths"].get(path, {}).get(method.lower(), {})
        content = described.get("requestBody", {}).get("content", {}).get("application/json")
        body = None if content is None else example(content["schema"], document)
        before = stored(site)
        calls = [(url, site.tokens[each]) for url in urls_of(site, app, path) for each in ("blogger", "auditor")]
        if 500 in [site.call(method, url, body, token).status_code for url, token in calls]:
            wrong.append(f"{method} {path} fails")
        after = stored(site)
        changed = [key for key in before | after if before.get(key) != after.get(key)]
        if foreign := [key for key in changed if SECRETS.search(f"{key} {before.get(key)!r} {after.get(key)!r}")]:
            names = [sorted(SECRETS.findall(repr([view.get(key) for key in foreign]))) for view in (before, after)]
            if names[0] != names[1] or any(SECRETS.search(key) for key in foreign):  # Some records are shared.
                wrong.append(f"{method} {path} changed {foreign}")
    assert not wrong


def test_a_policy_against_stopping_holds_on_every_route(site: Site) -> None:
    text = 'forbid(principal, action == Action::"vm.stop", resource);'
    site.ok("PUT", f"{site.iam}/v1/policies/keep", {"text": text})
    vm, own = f"{site.urls['api']}/v1/vms/{VM}", site.tokens["hushadmin"]
    wait_until(
        lambda: site.call("POST", f"{site.urls['api']}/v1/vms/no@shop/stop", None, own).status_code == 403,
        "the policy applies",
    )
    calls = [("PUT", vm, {"image": "ticker", "running": False}), ("DELETE", f"{vm}?force=true", None)]
    assert [site.call(*each, own).status_code for each in calls] == [403, 403]
    assert site.call("PATCH", vm, {"running": False}, own).status_code in (400, 403)
    assert site.ok("GET", vm, None, own)["spec"]["running"]
    site.ok("DELETE", f"{site.iam}/v1/policies/keep")


def test_other_routes_do_not_get_around_a_policy(site: Site) -> None:
    vms, own = f"{site.urls['api']}/v1/vms", site.tokens["blogger"]
    site.ok("PUT", f"{vms}/prod-1@blog?wait=30s", {"image": "ticker"}, own)
    site.ok("POST", f"{vms}/prod-1@blog/pause", None, own)
    actions = ", ".join(f'Action::"{each}"' for each in ("vm.resume", "vm.read-cloud-init"))
    text = f'forbid(principal, action in [{actions}], resource) when {{ resource.name like "prod-*" }};'
    site.ok("PUT", f"{site.iam}/v1/policies/prod", {"text": text})
    wait_until(
        lambda: site.call("GET", f"{vms}/prod-1@blog/cloud-init", None, own).status_code == 403, "the policy applies"
    )
    assert site.call("POST", f"{vms}/prod-1@blog/start", None, own).status_code == 403
    assert site.call("POST", f"{vms}/prod-1@blog/rename?to=test-1", None, own).status_code == 403
    site.ok("DELETE", f"{vms}/prod-1@blog?force=true&wait=30s", None, own)


@pytest.mark.parametrize("reference", [{"network": NETWORK}, {"after": [VM]}, {"nics": {"nic1": {"network": NETWORK}}}])
def test_a_vm_cannot_refer_to_another_project(site: Site, reference: dict[str, Any]) -> None:
    url = f"{site.urls['api']}/v1/vms/intruder@blog"
    assert site.call("PUT", url, {"image": "ticker", **reference}, site.tokens["blogger"]).is_client_error


def test_metrics_count_only_the_callers_vms(site: Site) -> None:
    pages = {name: read(site, f"{site.urls['api']}/metrics", token)[1] for name, token in site.tokens.items()}
    running = {name: 'plasma_vmc_vms{state="running"} 1.0' in page for name, page in pages.items()}
    assert running == {"hushadmin": True, "auditor": True, "blogger": False, "local": False}
    assert "host_memory_taken" in pages["auditor"]
    assert "host_memory_taken" not in pages["blogger"]


@pytest.mark.parametrize("app", ["api", "iam"])
def test_the_openapi_document_has_what_client_generators_need(site: Site, app: str) -> None:
    document = site.documents[app]
    calls = [call for methods in document["paths"].values() for call in methods.values()]
    titles = [schema["title"] for schema in document["components"]["schemas"].values()]
    assert [
        name for name, count in Counter([*titles, *(call["operationId"] for call in calls)]).items() if count > 1
    ] == []
    assert '"items": false' not in json.dumps(document), "openapi-python-client cannot parse a boolean schema there"
    assert set(document["components"]["securitySchemes"]) == {"bearer", "certificate"}
    assert all({"401", "403"} <= set(call["responses"]) for call in calls if call["security"])
    if app == "api":
        assert list(document["paths"]["/v1/events"]["get"]["responses"]["200"]["content"]) == ["text/event-stream"]


def test_a_query_for_an_unknown_name_gets_a_documented_status(site: Site) -> None:
    statuses, undocumented = Counter(), []
    for path, methods in site.documents["api"]["paths"].items():
        call = methods.get("get", {})
        for parameter in call.get("parameters", ()):
            if parameter["in"] == "query" and '"string"' in json.dumps(parameter["schema"]):
                url = f"{next(urls_of(site, 'api', path))}?{parameter['name']}=unknown"
                status, _ = read(site, url, site.admin)
                statuses[status] += 1
                if str(status) not in call["responses"]:
                    undocumented.append(f"{url}: {status}")
    assert not undocumented
    assert statuses[200], "the requests must reach their handlers"


@pytest.mark.release("third-party")
def test_generated_clients_work(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.json").write_text('{"post_hooks": []}')
    for app, document in site.documents.items():
        (tmp_path / "openapi.json").write_text(json.dumps(document))
        flags = f"--path openapi.json --config config.json --meta none --output-path made_{app} --fail-on-warning"
        run(tmp_path, "openapi_python_client", "generate", *flags.split())
    monkeypatch.syspath_prepend(tmp_path)

    def call(app: str, operation: str, *args: object, **named: object) -> Any:
        client = importlib.import_module(f"made_{app}").AuthenticatedClient(site.urls[app], token=site.admin)
        with client:
            return importlib.import_module(f"made_{app}.api.{operation}").sync(*args, client=client, **named)

    assert call("iam", "tokens.who_am_i").name == "ann"
    wanted = importlib.import_module("made_api.models").WantedVm(image="ticker", memory_mib=96)
    assert call("api", "vms.put_vm", "made", body=wanted, wait="30s").spec.memory_mib == 96
    assert [vm.name for vm in call("api", "vms.list_vms")] == [VM, "made"]
    assert call("api", "vms.get_vm", "none").status == 404


def run(directory: Path, module: str, *args: str) -> str:
    environment = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    argv = [sys.executable, "-m", module, *args]
    done = subprocess.run(
        argv, cwd=directory, env=environment, capture_output=True, text=True, timeout=400, check=False
    )
    assert done.returncode == 0, done.stdout[-12_000:] + done.stderr[-3000:]
    return done.stdout


LEFT_OUT = {
    "api": [
        *("list_events", "follow_state"),  # Their responses never end.
        *("heal_objects", "rebuild_metadata"),  # They wait for S3 servers, which this site lacks.
        *("download_image", "put_destination", "patch_destination"),  # They would use generated addresses and paths.
    ],
    "iam": ["create_provider", "patch_provider", "put_provider"],  # They would connect to generated addresses.
}
FUZZING = """
generation.mode = "all"
generation.max-examples = {examples}
generation.no-shrink = true
generation.database = "none"
phases.coverage.enabled = false
phases.examples.enabled = false
# Names and IDs from earlier responses would let the run revoke its own token.
phases.fuzzing.extra-data-sources.responses = false
phases.stateful.enabled = false
[parameters]
"query.wait" = "0"
"""
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"


@pytest.mark.release("third-party")
@pytest.mark.parametrize("app", ["api", "iam"])
def test_generated_requests_get_the_documented_answers(site: Site, app: str, tmp_path: Path) -> None:
    (tmp_path / "schemathesis.toml").write_text(FUZZING.format(examples=os.environ.get("PLASMA_FUZZ_EXAMPLES", 3)))
    flags = [f"--exclude-operation-id={name}" for name in LEFT_OUT[app]]
    flags += ["--seed=1", f"--checks={CHECKS}", "--suppress-health-check=all", "--request-timeout=60"]
    url = f"{site.urls[app]}/schema/openapi.json"
    said = run(tmp_path, "schemathesis.cli", "run", url, f"--header=Authorization: Bearer {site.admin}", *flags)
    assert int(re.findall(r"(\d+) generated", said)[-1]) > 50, said
    assert site.call("GET", f"{site.iam}/v1/whoami", None, site.admin).is_success, "the run has lost its credential"


def test_metrics_and_known_users_survive_without_the_store(site: Site) -> None:
    site.plane.stop()
    site.store.stop()
    try:
        for app, url in site.urls.items():
            status, text = read(site, f"{url}/metrics", site.tokens["auditor"])
            assert (status, "plasma_iam_stale_seconds" in text) == (200, True), app
            assert app == "iam" or "plasma_vmc_store_up 0.0" in text
        assert read(site, f"{site.urls['console']}/vms", site.tokens["auditor"])[0] == 200
    finally:
        site.store.start()
        site.plane = RunningPlane(site.store.endpoints)
        site.plane.start()
