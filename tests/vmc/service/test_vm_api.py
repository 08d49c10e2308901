"""The HTTP API of VMs and hosts, as curl sees it."""

import json
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from curl_api import Api, Response
from prometheus_client.parser import text_string_to_metric_families
from running_plane import Plasma, RunningPlane

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.pki import init_authority, issue
from support.store import Etcd, Store
from support.wait import DEADLINE_S, wait_until

PROBES = ("/livez", "/readyz")
LARGE = {"image": "ticker", "cloud_init": {"user_data": "#" * 70_000}}


def test_a_vm_is_created_updated_and_deleted(plane: RunningPlane, api: Api) -> None:
    wanted = {"image": "ticker", "memory_mib": 128, "priority": 5}
    made = api.curl("PUT", "/v1/vms/web1?wait=30s", wanted)
    assert (made.status, made.body["status"]["state"], made.body["status"]["host"]) == (200, "running", "h1")
    assert (made.body["status"]["protected"], made.body["status"]["unprotected_why"]) == (True, None)
    assert {**made.body["spec"], **wanted} == made.body["spec"], "as it was written"
    assert api.curl("GET", "/v1/tasks") == (200, [])
    (listed,) = api.curl("GET", "/v1/vms").body
    assert api.curl("GET", "/v1/vms/web1").body == listed == made.body

    again = api.curl("PUT", "/v1/vms/web1", made.body["spec"])
    assert (again.status, again.body) == (200, made.body), "what came back may be put again, and changes nothing"
    changed = api.curl("PUT", "/v1/vms/web1", {**wanted, "spread": "web"})
    assert (changed.status, changed.body["spec"]["spread"], changed.body["uuid"]) == (200, "web", made.body["uuid"])

    refused = api.curl("DELETE", "/v1/vms/web1")
    assert (refused.status, refused.body["type"]) == (409, "urn:plasma:problem:conflict")
    assert api.curl("DELETE", "/v1/vms/web1?force=true&wait=30s") == Response(204, None)
    assert api.curl("GET", "/v1/vms") == Response(200, [])


def test_power_actions_change_the_state_and_are_idempotent(plane: RunningPlane, api: Api) -> None:
    api.curl("PUT", "/v1/vms/web1?wait=30s", {"image": "ticker"})
    for order, state in (
        ("pause", "paused"),
        ("resume", "running"),
        ("stop", "stopped"),
        ("start", "running"),
        ("restart", "running"),
        ("stop?force=true", "stopped"),
    ):
        path = f"/v1/vms/web1/{order}{'&' if '?' in order else '?'}wait=30s"
        said = api.curl("POST", path)
        assert (said.status, said.body["status"]["state"]) == (200, state), order
    key = ("-H", "Idempotency-Key: k1")
    started = api.curl("POST", "/v1/vms/web1/start?wait=30s", None, *key)
    assert started.body["status"]["generation"] == 4
    api.curl("POST", "/v1/vms/web1/stop?wait=30s")
    assert api.curl("POST", "/v1/vms/web1/start?wait=30s", None, *key) == started, "the same call, done once"
    assert api.curl("GET", "/v1/vms/web1").body["status"]["state"] == "stopped"


def test_a_get_can_wait_for_a_pending_request(plane: RunningPlane, api: Api) -> None:
    plane.do(lambda plane: plane.pause_pool())
    ordered = api.curl("PUT", "/v1/vms/web1", {"image": "ticker"})
    assert ordered.status == 202
    plane.do(lambda plane: plane.resume_pool())
    assert api.curl("GET", "/v1/vms/web1?wait=30s").body["status"]["state"] == "running"
    api.curl("POST", "/v1/vms/web1/stop")
    assert api.curl("GET", "/v1/vms/web1?wait=30s").body["status"]["state"] == "stopped"
    assert api.curl("GET", "/v1/vms/web2?wait=30s").status == 404


def test_events_are_streamed(plane: RunningPlane, vm_store: Store, tmp_path: Path) -> None:
    api = Api(vm_store, tmp_path)
    api.start()
    argv = ["curl", "--silent", "--no-buffer", "--max-time", "60", api.url + "/v1/events"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as listening:
        try:
            assert listening.stdout is not None
            assert listening.stdout.readline() == "event: live\n"
            api.curl("PUT", "/v1/vms/web1", {"image": "ticker", "running": False})
            assert listening.stdout.readline() == "data: {}\n"
            launched = next(line for line in listening.stdout if line.startswith("data: "))
            api.curl("POST", "/v1/vms/web1/start")  # An earlier start could replace the first event.
            told = [json.loads(launched.removeprefix("data: "))]
            while told[-1]["what"] != "runs on h1":
                line = listening.stdout.readline()
                assert line, "it ends too early"
                kind, _, data = line.partition(": ")
                told += [json.loads(data)] if kind == "data" and data != "{}\n" else []
            assert {(each["kind"], each["name"]) for each in told} == {("vm", "web1")}
            assert told[0]["what"] == "is launched from ticker"
            api.process.signal(signal.SIGTERM)
            assert listening.wait(DEADLINE_S) == 0, "the stream has come to its end"
            assert api.process.wait(DEADLINE_S) == 0
        finally:
            listening.kill()
            api.process.stop()


def test_one_scrape_has_metrics_of_all_hosts_and_vms(plane: RunningPlane, api: Api) -> None:
    api.curl("PUT", "/v1/vms/web1?wait=30s", {"image": "ticker", "memory_mib": 600})

    def scrape() -> dict[str, float]:
        text = subprocess.run(
            ["curl", "--silent", api.url + "/metrics"], capture_output=True, text=True, check=True
        ).stdout
        samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
        values = {
            " ".join((sample.name.removeprefix("plasma_vmc_"), *sample.labels.values())): sample.value
            for sample in samples
        }
        return values if values["store_up"] else {}  # A scrape waits only one second for the store.

    seen = wait_until(scrape)
    assert (seen["any_host_may_die"], seen["vms running"], seen["vms failed"], seen["hosts ready"]) == (1, 1, 0, 3)
    assert (seen["host_memory_taken_bytes h1"], seen["host_memory_bytes h1"]) == (600 << 20, 1024 << 20)
    assert seen["http_requests_total PUT /v1/vms/{name} 200"] >= 1
    for name in ("web2", "web3"):
        api.curl("PUT", f"/v1/vms/{name}?wait=30s", {"image": "ticker", "memory_mib": 600})
    assert wait_until(scrape)["any_host_may_die"] == 0


def test_requests_fail_clearly_without_the_store(tmp_path: Path) -> None:
    store = Etcd(tmp_path)
    api = Api(store, tmp_path, "--timeout", "500ms")
    try:
        store.start()
        api.start()
        wait_until(lambda: api.curl("GET", "/v1/vms") == Response(200, []), "the store answers within the timeout")
        store.stop()
        for method, path in (("GET", "/v1/vms"), ("GET", "/v1/vms/a?wait=5s"), ("POST", "/v1/vms/a/start?wait=5s")):
            refused = api.curl(method, path)
            assert (refused.status, refused.body["type"]) == (503, "urn:plasma:problem:store-unavailable")
            assert refused.body["outcome"] == "not-executed"
        said = [subprocess.check_output(["curl", "-s", "-w", "%{http_code}", api.url + path]) for path in PROBES]
        assert (said[0], said[1][-3:]) == (b"ok\n200", b"503")
    finally:
        api.process.stop()
        store.stop()


def test_a_pending_request_returns_202_with_the_reason(plane: RunningPlane, api: Api) -> None:
    big = {"image": "ticker", "memory_mib": 5000}
    assert api.curl("PUT", "/v1/vms/big", big).status >= 400, "no host is large enough"
    api.curl("PUT", "/v1/vms/big", big | {"running": False})
    for wait in ("", "?wait=300ms"):
        said = api.curl("PUT", f"/v1/vms/big{wait}", big | {"running": True})
        assert said.status == 202
        plane.do(lambda plane: plane.until(lambda now: now.vms["big"].owner is not None))
    assert said.body["status"]["state"] == "waiting"
    assert said.body["status"]["reason"] == "no host has capacity for 1 CPU and 5000 MiB"


def test_waiting_requests_are_answered_before_shutdown(plane: RunningPlane, vm_store: Store, tmp_path: Path) -> None:
    api = Api(vm_store, tmp_path)
    api.start()
    try:
        with ThreadPoolExecutor() as thread:
            api.curl("PUT", "/v1/vms/big", {"image": "ticker", "memory_mib": 5000, "running": False})
            waiting = thread.submit(api.curl, "POST", "/v1/vms/big/start?wait=1h")
            plane.do(lambda plane: plane.until(lambda now: now.vms["big"].spec.running))
            api.process.signal(signal.SIGTERM)
            assert waiting.result(DEADLINE_S).status == 202
        assert api.process.wait(DEADLINE_S) == 0
    finally:
        api.process.stop()


@pytest.mark.parametrize("lease_s", [10])
def test_hosts_and_pools_are_listed_and_hosts_managed_through_the_api(plane: RunningPlane, api: Api) -> None:
    api.curl("PUT", "/v1/vms/web1?wait=30s", {"image": "ticker"})
    assert [(host["name"], host["state"], host["vms"]) for host in api.curl("GET", "/v1/hosts").body] == [
        ("h1", "ready", ["web1"]),
        ("h2", "ready", []),
        ("h3", "ready", []),
    ]
    assert [pool["images"] for pool in api.curl("GET", "/v1/pools").body] == [["ticker"]]
    assert api.curl("GET", "/v1/hosts/h1").body["if_it_died"][0]["to"] == "h2"
    outlook = api.curl("GET", "/v1/hosts/h1/what-if").body
    assert (outlook["may_die"], outlook["hosts"][0]["vms"][0]["to"]) == (True, "h2")

    assert api.curl("PATCH", "/v1/hosts/h2", {"tags": ["fast"]}).body["tags"] == ["fast"]
    assert api.curl("PATCH", "/v1/hosts/h2", {"tags": ["a b"]}).status == 400
    api.curl("PATCH", "/v1/vms/web1", {"prefer_hosts": ["tag:fast"]})
    assert api.curl("GET", "/v1/vms").body[0]["spec"]["prefer_hosts"] == ["tag:fast"]

    drained = api.curl("POST", "/v1/hosts/h1/drain", {"reason": "new memory"})
    assert drained == Response(200, {"drained": True, "was_drained": False})
    plane.do(lambda plane: plane.until(lambda now: (owner := now.vms["web1"].owner) is not None and owner.host == "h2"))
    assert api.curl("GET", "/v1/hosts").body[0]["drain"] == {"reason": "new memory"}
    assert api.curl("POST", "/v1/hosts/h1/drain").body["was_drained"] is True
    assert api.curl("POST", "/v1/hosts/h1/undrain").body == {"drained": False, "was_drained": True}

    word = {"operator": "ann", "reason": "no power"}
    refused = api.curl("POST", "/v1/hosts/h2/confirm-dead", word)
    assert (refused.status, refused.body["detail"]) == (409, "h2 is alive: it is still renewing its lease")
    plane.do(lambda plane: plane.power_off("h2"))
    assert api.curl("POST", "/v1/hosts/h2/confirm-dead", word) == Response(200, word)
    assert api.curl("GET", "/v1/hosts").body[1]["death"] == word


@pytest.fixture
def guarded(vm_store: Store, tmp_path: Path) -> Iterator[Api]:
    """Start an API that needs a token or a certificate. Both are in the directory ``pki`` beside its log."""
    pki = tmp_path / "pki"
    init_authority(pki)
    issue(pki, "n1", hosts=["127.0.0.1"])
    issue(pki, "ann", hosts=[], client_only=True)
    (pki / "token").write_text("0123456789abcdef-secret\n")
    flags = ["--tls-cert", f"{pki}/n1.crt", "--tls-key", f"{pki}/n1.key", "--client-ca", f"{pki}/ca.crt"]
    api = Api(vm_store, tmp_path, *flags, "--token-file", f"{pki}/token", scheme="https")
    try:
        api.start()
        yield api
    finally:
        api.process.stop()


def test_changes_and_cloud_init_need_a_token_or_certificate(plane: RunningPlane, guarded: Api, tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    trusting = ("--cacert", f"{pki}/ca.crt")
    token = (*trusting, "-H", f"Authorization: Bearer {(pki / 'token').read_text().strip()}")
    certificate = (*trusting, "--cert", f"{pki}/ann.crt", "--key", f"{pki}/ann.key")
    seed = {"user_data": "#cloud-config\npassword: secret\n", "meta_data": "", "network_config": ""}
    wanted = {"image": "ticker", "running": False, "cloud_init": seed}
    refused = guarded.curl("PUT", "/v1/vms/web1", wanted, *trusting)
    assert (refused.status, refused.body["type"]) == (401, "urn:plasma:problem:unauthenticated")
    made = guarded.curl("PUT", "/v1/vms/web1", wanted, *token)
    assert (made.status, made.body["has_cloud_init"], made.body["spec"]["cloud_init"]) == (200, True, None)
    assert guarded.curl("PUT", "/v1/vms/web1", made.body["spec"], *token).status == 200

    assert guarded.curl("GET", "/v1/vms/web1", None, *trusting).body == made.body
    assert guarded.curl("GET", "/v1/vms/web1/cloud-init", None, *trusting).status == 401
    for proof in (token, certificate):
        assert guarded.curl("GET", "/v1/vms/web1/cloud-init", None, *proof) == Response(200, seed)
    plane.do(lambda plane: plane.power_off("h3"))
    dead = guarded.curl("POST", "/v1/hosts/h3/confirm-dead", {"reason": "no power"}, *certificate)
    assert dead.body == {"operator": "ann", "reason": "no power"}, "the name in the certificate"
    assert "secret" not in guarded.process.log_path.read_text()


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (("--listen", "0.0.0.0:7380"), "can be reached from other machines, without TLS (--tls-cert, --tls-key)"),
        (("--tls-cert", "n1.crt"), "--tls-cert and --tls-key must be given together"),
        (("--token-file", "/dev/null"), "does not hold a token"),
    ],
)
def test_unsafe_server_flags_are_refused(plasma: Plasma, flags: tuple[str, ...], said: str) -> None:
    refused = plasma("vm", "serve", *flags)
    assert (refused.exit_code, said in refused.stderr) == (ExitCode.CONFIG, True)


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "kind", "detail"),
    [
        ("GET", "/v1/vms/web2", None, 404, "not-found", "there is no VM 'web2'"),
        ("GET", "/v1/nothing", None, 404, "not-found", "there is no resource at /v1/nothing"),
        ("POST", "/v1/vms/web2/stop", None, 404, "not-found", "there is no VM 'web2'"),
        ("POST", "/v1/hosts/h9/drain", None, 404, "not-found", "there is no host 'h9'"),
        ("GET", "/v1/hosts/h9", None, 404, "not-found", "there is no host 'h9'"),
        ("GET", "/v1/hosts/h9/what-if", None, 404, "not-found", "there is no host 'h9'"),
        ("POST", "/v1/vms/web1", None, 405, "method-not-allowed", "POST is not allowed at /v1/vms/web1"),
        ("PUT", "/v1/vms/We%20b", {"image": "ticker"}, 400, "invalid-request", "'We b' is not a valid VM name"),
        ("PUT", "/v1/vms/a", {"image": "tiker"}, 409, "conflict", "the pool 'default' has no image 'tiker'"),
        ("PUT", "/v1/vms/a", {"image": "ticker", "cpu": 2}, 400, "invalid-request", "cpu is not a known field"),
        ("PUT", "/v1/vms/a", {"image": "ticker", "cpus": "two"}, 400, "invalid-request", "cpus must be a whole number"),
        (
            "PUT",
            "/v1/vms/a",
            {"image": "ticker", "network": "LAN"},
            400,
            "invalid-request",
            "network must be none, user, bridge:NAME, or a name",
        ),
        ("PUT", "/v1/vms/a", LARGE, 400, "invalid-request", "cloud-init data is limited to 64 KiB"),
        ("GET", "/v1/vms/web1/cloud-init", None, 404, "not-found", "web1 has no cloud-init"),
        ("PUT", "/v1/vms/a", "{", 400, "invalid-request", ""),
        ("PUT", "/v1/vms/a", None, 400, "invalid-request", "the request needs a JSON object"),
        ("POST", "/v1/vms/web1/start?wait=soon", None, 400, "invalid-request", "wait: 'soon' is not a duration"),
        ("POST", "/v1/hosts/h1/confirm-dead", {"reason": "x"}, 400, "invalid-request", "operator is missing"),
    ],
)
def test_errors_are_problem_documents(
    plane: RunningPlane, api: Api, method: str, path: str, body: object, status: int, kind: str, detail: str
) -> None:
    api.curl("PUT", "/v1/vms/web1", {"image": "ticker", "running": False})
    said = api.curl(method, path, body, "-H", "X-Request-Id: mine-1")
    assert (said.status, said.body.get("type")) == (status, f"urn:plasma:problem:{kind}")
    assert detail in said.body["detail"]
    assert (said.body["outcome"], said.body["request_id"]) == ("not-executed", "mine-1")


def test_cross_origin_requests_are_refused(plane: RunningPlane, api: Api) -> None:
    own = api.url.partition("://")[2]
    for method, path in (("GET", "/v1/vms"), ("POST", "/v1/vms/web1/stop")):
        for header in ("Origin: http://example.org", "Host: example.org"):
            refused = api.curl(method, path, None, "-H", header)
            assert (refused.status, refused.body["type"]) == (403, "urn:plasma:problem:forbidden")
    assert api.curl("GET", "/v1/vms", None, "-H", f"Origin: http://{own}").status == 200


def test_the_openapi_document_lists_every_route(plane: RunningPlane, api: Api) -> None:
    described = api.curl("GET", "/schema/openapi.json").body["paths"]
    names = [call["operationId"] for calls in described.values() for call in calls.values()]
    assert len(set(names)) == len(names), "programs that are made of the description call them so"
    assert {"get_vm", "put_vm", "pause_vm", "drain_host"} < set(names)
    assert {path for path in described if path.startswith("/v1/hosts")} == {
        "/v1/hosts",
        "/v1/hosts/{name}",
        *(f"/v1/hosts/{{name}}/{order}" for order in ("what-if", "drain", "undrain", "confirm-dead", "evacuated-vms")),
    }
    assert set(described["/v1/vms/{name}"]) == {"get", "put", "patch", "delete"}
