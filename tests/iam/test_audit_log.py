"""`plasma audit`: one log records the changes and refusals of all services, and tampering is detected."""

import json
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from iam_server import IamServer, User

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.cli.iam.audit import _Memory
from plasmacloud.client import SyncClient
from plasmacloud.common.audit import entries
from plasmacloud.common.audit.entries import Link
from support.cli import PLASMA
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

PASSWORD = "correct horse"


class Site:
    """A store, an identity server, the API of VMs, an election; and ann, who administers."""

    def __init__(self, directory: Path) -> None:
        vms, elections = free_ports(2)
        self._vms, self._elections = f"http://127.0.0.1:{vms}", f"http://127.0.0.1:{elections}"
        self.store = ChainFire(directory / "store")
        self.iam = IamServer(self.store, directory)
        plasma, store = [*PLASMA, "--timeout", "3s"], self.store.address
        argv = [*plasma, "vm", "serve", "--iam", "--listen", f"127.0.0.1:{vms}", "--endpoints", store]
        self.vms = ManagedProcess("vm-api", argv, log_path=directory / "vm-api.log")
        argv = [*plasma, "election", "serve", "--id", "n1", "--backend", f"etcd://{store}", "--iam"]
        argv += ["--listen", f"127.0.0.1:{elections}", "--endpoints", store]
        self.election = ManagedProcess("election", argv, log_path=directory / "election.log")
        self.ann = User(directory / "ann", self.store)

    def start(self) -> None:
        self.store.start()
        self.ann.does("iam", "init", "ann", "--new-password-file", "-", input=PASSWORD)
        self.iam.start()
        self.ann.log_in("ann", PASSWORD, self.iam.url)
        for process in (self.vms, self.election):
            process.start()
            log, runs = process.log_path, process
            wait_until(
                lambda log=log, runs=runs: "serving" in log.read_text() or not runs.running, "the server is ready"
            )

    def stop(self) -> None:
        for process in (self.election, self.vms, self.iam.process):
            process.stop()
        self.store.stop()

    def ask(self, token: str, method: str, path: str, body: object = None) -> int:
        """The status of a call to the API that has this path."""
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {token}"}
        url = self._elections if path.startswith("/v1/probe") else self._vms
        request = urllib.request.Request(url + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_S) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code

    def log(self) -> list[dict[str, Any]]:
        """The newest first."""
        said: list[dict[str, Any]] = json.loads(self.ann.does("audit", "--since", "1h", "-o", "json"))
        return said


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    try:
        site.start()
        yield site
    finally:
        site.stop()


def test_changes_and_refusals_are_logged_with_user_action_and_address(site: Site) -> None:
    site.ann.does("iam", "user", "create", "bob", "--machine")
    site.ann.does("iam", "bind", "bob", "operator", "default")
    bob = site.ann.does("token", "create", "--user", "bob").strip()
    wait_until(lambda: site.ask(bob, "GET", "/v1/vms") == 200, "the service accepts bob")
    ann = site.ann.does("token", "show").strip()
    wait_until(lambda: site.ask(ann, "PUT", "/v1/probe/a", {"value": "x"}) == 200, "the election server leads")
    done = next(entry for entry in site.log() if entry["outcome"] == "done")  # Refusals are written with a delay.
    assert (done["who"], done["what"], done["outcome"]) == ("ann", "election.probe *", "done"), "before the answer"
    assert (done["service"], done["address"], done["request"]) == ("election", "127.0.0.1", "PUT /v1/probe/a")

    assert site.ask(bob, "DELETE", "/v1/vms/web1") == 403
    (refused,) = wait_until(
        lambda: [entry for entry in site.log() if "vm.delete" in entry["what"]], "the refusal is audited"
    )
    assert refused["outcome"] == "refused"
    assert (refused["who"], refused["what"]) == ("bob", "vm.delete default/web1")
    assert "vm.delete needs admin" in refused["why"]
    assert {entry["what"] for entry in site.log()} >= {
        "make ann an administrator",
        "log in",
        "make bob operator of default",
    }
    assert "make bob operator of default" in site.ann.does("iam", "log"), "the change log still works"


def test_the_audit_log_contains_no_secrets(site: Site) -> None:
    token = site.ann.does("token", "create").strip()
    site.ann.plasma("token", "delete", token)
    site.ann.plasma("login", PASSWORD, "--server", site.iam.url, "--password-file", "-", input="a slip of the hand")
    site.ask("eyJhbGciOi.eyJpc3MiOi.c2lnbmF0dXJl", "POST", f"/v1/vms/{token}/start")
    wait_until(lambda: any("vm.start" in entry["what"] for entry in site.log()), "the refusal is audited")
    said = site.ann.does("audit", "export") + site.vms.log_path.read_text() + site.iam.log
    assert "plasma-api_" in said
    for secret in (token, token.rpartition("_")[2], PASSWORD, "a slip of the hand", "eyJ"):
        assert secret not in said


def test_an_export_verifies_offline_and_can_be_continued(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "audit.jsonl"
    file.write_text(site.ann.does("audit", "export"))
    last = json.loads(file.read_text().splitlines()[-1])["number"]
    site.ann.does("iam", "project", "create", "shop")
    more = site.ann.does("audit", "export", "--after", str(last))
    assert json.loads(more.splitlines()[0])["number"] == last + 1
    file.write_text(file.read_text() + more)
    assert f"entries 1 to {last + len(more.splitlines())}" in site.ann.does("audit", "verify", str(file))
    file.write_text(file.read_text().replace('"who":"ann"', '"who":"eve"', 1))
    broken = site.ann.plasma("audit", "verify", str(file))
    assert (broken.exit_code, "does not match the digest" in broken.stderr) == (ExitCode.FAILED, True)


def test_an_entry_names_the_objects_in_the_body_and_marks_a_dry_run(site: Site) -> None:
    ann = site.ann.does("token", "show").strip()
    edit = {"before": {}, "after": {"group": {"web": {}, "db": {}}}}
    assert site.ask(ann, "POST", "/v1/topology/edits?dry_run=true", edit) == 200
    assert site.ask(ann, "PATCH", "/v1/quotas/default?dry_run=true", {"vms": 7}) == 200
    quota, network = [entry for entry in site.log() if entry["outcome"] == "done"][:2]
    assert {network["what"], *network["checks"]} == {"network.change default/web", "network.change default/db"}
    assert network["dry_run"]
    assert quota["details"] == 'default: {"vms":7}'
    assert "dry_run" not in quota, "this route has no dry run"


def test_entries_are_queued_while_the_store_is_down(site: Site) -> None:
    ann = site.ann.does("token", "show").strip()
    before = len(site.log())
    site.store.stop()
    try:
        assert site.ask("wrong", "POST", "/v1/vms/web1/stop") == 401
        assert site.ask(ann, "POST", "/v1/vms/web1/stop") == 503
    finally:
        site.store.start()
    wait_until(lambda: len(site.log()) >= before + 2, "the queued entries are written")
    assert "are intact" in site.ann.does("audit", "verify")


def test_tampering_with_the_log_is_detected(site: Site) -> None:
    """Last of all, since nothing brings the log back."""
    printed = site.ann.does("audit", "verify", "-o", "json")
    head = json.loads(printed)["head"]
    site.ann.does("iam", "project", "create", "late")
    assert site.ann.does("audit", "verify", "--known", head)
    with SyncClient(site.store.endpoints) as client:
        batches = client.get(entries.ENTRIES, prefix=True).kvs
        client.put(batches[2].key, batches[2].value.replace(b'"who":"ann"', b'"who":"eve"'))
        broken = site.ann.plasma("audit", "verify")
        assert (broken.exit_code, "does not match the digest" in broken.stderr) == (ExitCode.FAILED, True)
        client.put(batches[2].key, batches[2].value)
        assert site.ann.does("audit", "verify")

        client.delete(entries.PREFIX, prefix=True)
    site.ann.does("iam", "project", "create", "later")
    broken = site.ann.plasma("audit", "verify")
    assert (broken.exit_code, "the log had" in broken.stderr) == (ExitCode.FAILED, True), "this machine remembers"
    assert "--anew" in broken.stderr
    assert site.ann.plasma("audit", "verify", "--known", head).exit_code == ExitCode.FAILED
    assert "entries 1 to 1 are" in site.ann.does("audit", "verify", "--anew")
    assert site.ann.does("audit", "verify")


def test_the_verified_head_is_kept_for_a_user_who_has_never_logged_in(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "absent"))
    _Memory().keep("log", head := Link(7, "digest"))
    assert _Memory().heads == {"log": head}
