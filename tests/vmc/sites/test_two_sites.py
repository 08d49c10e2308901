"""Two real clusters, each with two storage servers. The tests that use ``sites`` continue each other's state."""

import contextlib
import json
import os
import re
import signal
import ssl
import urllib.error
import urllib.request

import pytest

from plasmacloud.guests import scribe, uefi_ticker
from plasmacloud.sandbox.cloud.plan import roles
from plasmacloud.vmc.sites.records import PEER
from support.cloud import Cloud, cloud_timeout
from support.site_link import SiteLink
from support.wait import wait_until

pytestmark = cloud_timeout


class Site:
    def __init__(self, cloud):
        self.cloud, self.first = cloud, next(iter(cloud.machines))
        self.run = cloud.on(self.first)
        self.ok = self.run.ok

    def item(self):
        items = json.loads(self.run("site", "status", "-o", "json").stdout or '{"items": []}')["items"]
        return items[0] if items else {}

    def wait(self, what, condition):
        wait_until(condition, what, explain=lambda: self.run("site", "status").output + self.run("vm", "list").output)

    def wait_for(self, **fields):
        self.wait(f"the status has {fields}", lambda: fields.items() <= self.item().items())

    def record(self, key):
        output = self.run("kv", "get", key).stdout
        return json.JSONDecoder().raw_decode(output, output.index("{"))[0]

    def spec(self):
        return self.record("/plasmacloud/vmc/v1/vms/db")

    def copies(self):
        return self.record(f"/plasmacloud/vmc/v1/copies/db-{self.spec()['uuid'][:8]}")

    def primary(self):
        server = self.copies()["server"]
        return self.record(f"/plasmacloud/vmc/v1/servers/default/{server}")["host"]

    def reports(self):
        consoles = self.cloud.directory.glob("*/host/vms/db-????????.console")
        return [report for file in consoles for report in scribe.read_reports(file.read_bytes()) if not report.drive]

    def boots(self):
        return {report.boot for report in self.reports()}

    def ticks(self):
        consoles = self.cloud.directory.glob("*/host/vms/db-????????.console")
        return [
            it.number for file in consoles for it in uefi_ticker.parse_console(file.read_bytes()) if it.kind == "tick"
        ]

    def firmware_boots(self):
        """Return the UEFI variable MTC, which the firmware increments at each boot."""
        (file,) = self.cloud.directory.glob(f"{self.primary()}/pool/disks/db-*@uefi-vars.raw")
        return int.from_bytes(file.read_bytes().rsplit("MTC\0".encode("utf-16-le"), 1)[1][:4], "little")

    def replicate(self, disk, *options):
        (image := self.cloud.directory / "image").write_bytes(disk)
        self.ok("image", "import", image, "--as", "guest", "--no-cloud-init")
        self.ok("vm", "create", *(options or ("guest", "db")))
        self.ok("site", "replicate", "db")
        self.wait_for(other_role="standby", problem="")

    def wait_until_in_sync(self):
        self.wait("the disk has two replicas", lambda: self.copies()["in_sync"])

    def wait_until_equal(self):
        self.wait_for(problem="")
        self.ok("site", "compare", "db", "--within", "90s")


@contextlib.contextmanager
def two_sites(tmp_path_factory):
    def cloud(name):
        machines = {f"{name}1": roles("store", "pool", "host", "api"), f"{name}2": roles("pool", "host")}
        return Cloud(tmp_path_factory.mktemp(name), machines)

    with cloud("a") as first, cloud("b") as second:
        first.start()
        second.start()
        yield Site(first), Site(second)


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with two_sites(tmp_path_factory) as both:
        yield both


@pytest.fixture
def new_pair(tmp_path_factory):
    """Yield two empty sites, and the relays through which they are paired."""
    with two_sites(tmp_path_factory) as (a, b), contextlib.ExitStack() as stack:
        links = [
            stack.enter_context(contextlib.closing(SiteLink(7380, it.cloud.plan.founder.address))) for it in (a, b)
        ]
        to_a, to_b = (link.url.replace("http:", "https:") for link in links)
        b.ok("site", "pair", a.run("site", "token", "--url", to_a).stdout.strip(), "--url", to_b)
        yield a, b, links


def test_a_selected_vm_gets_a_standby_on_the_mapped_network_that_cannot_be_started(sites, tmp_path):
    a, b = sites
    token = a.run("site", "token").stdout.strip()
    b.ok("site", "pair", token, "--network", "lan=far")
    assert "used or expired" in b.run("site", "pair", token).output
    a.ok("site", "replicate", "--tag", "prod")
    assert "1.0 MiB/s" in a.ok("site", "set", "--bandwidth", "1MiB", "--lag-target", "1m")
    (image := tmp_path / "scribe.raw").write_bytes(scribe.disk_content())
    a.ok("image", "import", image, "--as", "scribe", "--no-cloud-init")
    a.ok("vm", "create", "scribe", "db", "--tag", "prod", "--network", "lan")
    a.wait_for(role="primary", other_role="standby", problem="")
    b.wait("the standby has the definition of its first round", lambda: b.spec()["segment"])
    assert (b.spec()["uuid"], b.spec()["segment"]) == (a.spec()["uuid"], "far")
    for command in (("start", "db"), ("snapshot", "rollback", "db", "any")):
        assert "role at this site is standby" in b.run("vm", *command).output
    b.wait_until_equal()


def test_the_token_of_the_other_site_opens_only_the_peer_routes(sites):
    address = sites[1].record(PEER)["address"]

    def status(path, secret):
        request = urllib.request.Request(address["urls"][0] + path, headers={"authorization": f"Bearer {secret}"})
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        try:
            with urllib.request.build_opener(*handlers).open(request, timeout=30) as response:
                return response.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    context, paths = (
        ssl.create_default_context(cafile=sites[0].cloud.plan.founder.tls.authority),
        ("/v1/site/peer", "/v1/site/peer/disks/x"),
    )
    assert [status(path, address["secret"]) for path in (*paths, "/v1/vms", "/v1/site")] == [200, 404, 401, 401]
    assert [status(path, "wrong") for path in paths] == [401, 401]


def test_replication_continues_through_changed_disks_a_migration_and_a_rollback(sites):
    a, b = sites
    a.wait_until_in_sync()
    a.ok("vm", "snapshot", "create", "db", "before")
    a.ok("vm", "disk", "create", "db", "4MiB", "--name", "data")
    a.ok("vm", "disk", "grow", "db", "root", "8MiB")
    a.ok("vm", "migrate", "db")
    b.wait(
        "the standby has the new disk", lambda: b.spec()["devices"].get("disks") and b.spec()["disk_bytes"] == 8 << 20
    )
    a.ok("vm", "stop", "db", "--force")
    a.ok("vm", "snapshot", "rollback", "db", "before")
    a.ok("vm", "start", "db")
    a.wait_until_equal()
    assert len(set(re.findall(r"undo~\w+", b.ok("vm", "snapshot", "list", "db", "--undo")))) == 1


def test_a_deleted_disk_leaves_the_standby(sites):
    a, b = sites
    a.ok("vm", "stop", "db", "--force")
    a.ok("vm", "disk", "detach", "db", "data")
    a.ok("vm", "disk", "delete", "db", "data")
    a.ok("vm", "start", "db")
    b.wait("the standby's disk is deleted", lambda: "data" not in b.copies()["volumes"])
    b.wait_until_equal()


def test_a_rehearsal_boots_an_isolated_copy_and_deletes_it(sites, tmp_path):
    sites[1].wait_until_in_sync()
    result = sites[1].cloud.on("b1", process=True)(
        "site", "rehearse", "--all", "--expect", "=[0-9A-F]{36}", "--within", "60s", "--out", tmp_path / "out"
    )
    assert result.exit_code == 0, result.output
    assert (tmp_path / "out" / "report.html").exists()
    assert "db-test" not in sites[1].run("vm", "list").output


def test_a_switchover_loses_nothing(sites):
    a, b = sites
    earlier = set(a.reports())
    boot = wait_until(lambda: set(a.reports()) - earlier, "the guest writes").pop().boot
    a.ok("site", "switchover", "db", "--yes", "--within", "60s")
    b.wait("the guest runs at the second site", b.reports)
    assert b.reports()[0].first_length >= max(report.length for report in a.reports() if report.boot == boot)
    assert b.reports()[0].previous_writer == boot
    b.wait_until_equal()
    assert a.spec()["segment"] == "lan"


def test_a_promotion_fences_the_running_primary_until_it_is_demoted(sites):
    a, b = sites
    a.ok("site", "promote", "db", "--yes", "--within", "60s")
    b.wait_for(role="fenced", is_urgent=True)
    assert "fenced" in b.run("status").output
    assert not b.spec()["running"]
    b.wait("the guest is off", lambda: b.record("/plasmacloud/vmc/v1/owners/db")["phase"] == "stopped")
    assert "writes that the other site lacks" in b.run("vm", "delete", "db").output
    pool = b.cloud.directory / b.primary() / "pool"
    (volume,) = pool.glob("disks/db-????????.raw")
    unsent = volume.read_bytes()
    b.ok("site", "demote", "--all", "--yes")
    a.wait_until_equal()
    (snapshot,) = set(re.findall(r"unsent-\w+", b.ok("vm", "snapshot", "list", "db")))
    assert unsent in [file.read_bytes() for file in pool.glob("snapshots/*/root.raw")]
    b.ok("vm", "clone", "db", "saved", "--stopped", "--snapshot", snapshot)
    b.ok("vm", "delete", "saved")
    b.ok("vm", "snapshot", "delete", "db", snapshot)


def test_a_source_that_is_added_again_continues_its_history_with_a_disk_that_has_become_smaller(sites):
    a, b = sites
    a.ok("vm", "disk", "create", "db", "4MiB", "--name", "spare")
    b.wait("the standby has the disk", lambda: b.spec()["devices"].get("disks"))
    assert "selected by its tag" in a.run("site", "replicate", "--stop", "db", "--yes").output
    a.ok("site", "replicate", "--stop", "--tag", "prod", "--yes")
    a.ok("vm", "stop", "db", "--force")
    a.ok("vm", "disk", "detach", "db", "spare")
    a.ok("vm", "disk", "delete", "db", "spare")
    a.ok("vm", "start", "db")
    a.wait("the name is free", lambda: not a.run("vm", "disk", "create", "db", "2MiB", "--name", "spare").exit_code)
    a.ok("site", "replicate", "db")
    b.wait("the standby has the new disk", lambda: b.copies()["volumes"].get("spare") == 2 << 20)
    b.wait_until_equal()


def test_a_vm_that_stopped_with_its_cluster_runs_after_a_promotion_and_stays_off_when_that_cluster_starts(sites):
    a, b = sites
    a.ok("cluster", "shutdown", "--yes", "--force", "--guest-timeout", "2s")
    earlier = set(a.reports())
    assert "db runs at this site" in b.ok("site", "promote", "--all", "--yes", "--within", "60s")
    result = a.run("cluster", "start")
    assert (result.exit_code, "has taken over db" in result.output) == (0, True), result.output
    assert set(a.reports()) <= earlier
    a.wait_for(role="fenced", other_role="primary")
    a.ok("site", "demote", "--all", "--yes", "--discard")
    b.wait_until_equal()
    assert "unsent" not in a.ok("vm", "snapshot", "list", "db")


def test_deleting_the_source_leaves_a_standby_that_can_be_promoted_without_a_pair(sites):
    b, a = sites
    a.ok("vm", "delete", "db", "--force")
    b.wait_for(role="retired", other_role="deleted", problem="")
    b.ok("site", "unpair", "--yes")
    earlier = b.boots()
    b.ok("site", "promote", "db", "--yes", "--within", "60s")
    b.wait("it is an ordinary, running VM", lambda: b.spec()["site"] is None and b.boots() - earlier)


@pytest.mark.release("scenarios")
def test_replication_continues_after_each_site_has_lost_its_primary_replica(new_pair):
    a, b, _ = new_pair
    a.replicate(scribe.disk_content())
    for site in (a, b):
        site.wait_until_in_sync()
        before, pid = site.copies()["server"], site.cloud.servers[site.primary()].roles()["pool"].pid
        os.kill(pid, signal.SIGSTOP)
        site.wait("the secondary has taken over", lambda site=site, old=before: site.copies()["server"] != old)
        site.wait_until_equal()
        with contextlib.suppress(ProcessLookupError):  # The supervisor may have replaced it.
            os.kill(pid, signal.SIGCONT)
        site.wait_until_equal()


@pytest.mark.release("scenarios")
def test_a_link_outage_raises_the_alert_stalls_no_guest_and_is_followed_by_only_the_differences(new_pair):
    a, b, links = new_pair
    unchanged = os.urandom(32 << 20)
    a.replicate(scribe.disk_content() + unchanged)
    a.ok("site", "set", "--lag-target", "10s")
    b.wait_for(problem="")
    received = b.item()["received_bytes"]
    assert received > len(unchanged)

    for link in links:
        link.passing.clear()
    count = len(a.reports())
    a.wait("the guest writes", lambda: len(a.reports()) > count + 5)
    a.wait("the lag exceeds its target", lambda: "more than 10s behind" in a.item()["problem"])
    a.wait("the status warns", lambda: "replication of VMs is interrupted" in a.run("status").output)
    b.wait("the connection has timed out", lambda: "behind: the connection" in b.item()["problem"])
    count = len(a.reports())
    a.wait("the guest still writes", lambda: len(a.reports()) > count + 5)

    for link in links:
        link.passing.set()
    b.wait_for(problem="")
    assert 0 < b.item()["received_bytes"] - received < len(unchanged) / 10
    a.wait_until_equal()
    assert "replication of" not in a.run("status").output
    assert len(a.boots()) == 1


@pytest.mark.release("scenarios")
def test_a_promoted_uefi_guest_boots_with_the_variables_that_it_wrote_at_the_first_site(new_pair):
    a, b, _ = new_pair
    hardware = ("--firmware", "uefi", "--disk", "8MiB", "--memory", f"{uefi_ticker.MEMORY_MIB}MiB")
    a.replicate(uefi_ticker.installer_iso(), "blank", "db", "--cdrom", "guest", *hardware)
    a.wait("the installed guest writes", a.ticks)
    boots, tick = a.firmware_boots(), max(a.ticks())
    a.wait_until_equal()
    b.ok("site", "promote", "db", "--yes", "--within", "60s")
    b.wait("the guest runs at the second site", b.ticks)
    assert b.firmware_boots() == boots + 1 > 2
    assert min(b.ticks()) > tick


@pytest.mark.release("scenarios")
def test_a_site_that_is_rebuilt_from_backups_keeps_replicated_vms_off_until_an_operator_decides(new_pair, tmp_path):
    a, b, _ = new_pair
    a.replicate(scribe.disk_content())
    a.ok("vm", "create", "guest", "late")
    place = tmp_path / "nas", "--key-file", tmp_path / "backup.key"
    a.ok("backup", "key", place[-1])
    a.ok("backup", "run", *place)
    a.ok("site", "replicate", "late")  # Only the store's backup knows that this VM is replicated.
    a.ok("backup", "run", *place, "--store-only")
    a.cloud.__exit__()
    b.ok("site", "promote", "db", "--yes", "--within", "60s")

    with Cloud(tmp_path / "new", {"a1": roles("store", "pool", "host", "api")}) as cloud:
        cloud.init("a1", "--from-backup", *place, "--disks-lost")
        a = Site(cloud)
        result = a.run("backup", "restore-all", *place)
        assert (result.exit_code, "db stays off" in result.output) == (0, True), result.output
        for name in ("db", "late"):
            assert "role at this site is fenced" in a.run("vm", "start", name).output
        a.ok("backup", "restore-vm", *place, "db", "--as", "copy", "--start")
        a.ok("site", "promote", "late", "--yes", "--within", "60s")
        for name in ("copy", "late"):
            a.wait(
                f"{name} runs", lambda name=name: a.record(f"/plasmacloud/vmc/v1/owners/{name}")["phase"] == "running"
            )
            a.ok("vm", "delete", name, "--force", "--purge")

        a.ok("iam", "review", "--accept")
        a.ok("backup", "resume", "--yes")
        b.ok("site", "pair", a.run("site", "token").stdout.strip())
        a.wait_for(role="fenced", other_role="primary")
        a.ok("site", "demote", "--all", "--yes")
        b.wait_until_equal()
        assert not a.reports()
