"""Browser steps for the terminal, the screen, graphs, buckets and the query box, on a `BrowserCloud`.

``vm`` is the full name of a running BusyBox guest with a screen and a NIC on a VM network. Call `add_users` first.
"""

import json
import random
import re
from urllib.parse import quote

import pytest
from browser_cloud import BrowserCloud
from console_browser import ADMIN
from playwright.sync_api import Page, expect
from prometheus_client.parser import text_string_to_metric_families
from vi_step import expect_line, run, wait_for_shell
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import ClientConnection, connect

from plasmacloud.identity.projects import project_of
from served_cluster import http
from support.wait import wait_until

OPERATOR, READER, OUTSIDER = "olga", "rita", "otto"
MARKUP_KEY = "<img src=x onerror=alert(1)> 100%+ü?#.html"
PAGE = b"<script>localStorage.ran = 1</script>"


def add_users(cloud: BrowserCloud, vm: str) -> None:
    """Add an operator and a viewer of the VM's project, and an administrator of another project."""
    cloud.plasma("iam", "project", "create", "elsewhere")
    cloud.add_user(OPERATOR, "operator", project_of(vm))
    cloud.add_user(READER, "viewer", project_of(vm))
    cloud.add_user(OUTSIDER, "admin", "elsewhere")


def _path(vm: str) -> str:
    return f"/vms/{quote(vm, safe='')}"


def _token(page: Page) -> str:
    return next(each["value"] for each in page.context.cookies() if each["name"] == "plasma-access")


def _open(cloud: BrowserCloud, vm: str, what: str = "console", **headers: str) -> ClientConnection:
    return connect(f"ws{cloud.url[4:]}/v1{_path(vm)}/{what}", additional_headers=headers, proxy=None, open_timeout=60)


def _refusal(cloud: BrowserCloud, vm: str, what: str = "console", **headers: str) -> int:
    with pytest.raises(InvalidStatus) as refused:
        _open(cloud, vm, what, **headers)
    return refused.value.response.status_code


def expect_picture(page: Page, host: str) -> None:
    """Wait until noVNC is connected to a host and has drawn text."""
    expect(page.locator(".viewer:has(.screen) [role=status]")).to_have_text(f"Connected to {host}")
    drawn = """() => {
          const canvas = [...document.querySelectorAll(".screen canvas")].at(-1);
          const pixels = canvas?.getContext("2d").getImageData(0, 0, 200, 32).data;
          return pixels?.some((value, at) => at % 4 < 3 && value > 0);
        }"""
    wait_until(lambda: page.evaluate(drawn), "the screen shows text")


def viewers_share_a_vm_and_follow_it(cloud: BrowserCloud, vm: str) -> None:
    """A second viewer sees the same console, leaves without harm, and the first stays connected through a migration."""
    before = cloud.host_of(vm)
    with cloud.page(OPERATOR, f"{_path(vm)}/console") as page:
        wait_for_shell(page)
        with cloud.page(ADMIN, f"{_path(vm)}/console") as other:
            wait_for_shell(other)
            run(page, "clear; echo shared $((6 * 7))")
            for each in (page, other):
                expect_line(each, "shared 42")
                expect_picture(each, before)
        run(page, "echo alone $((6 * 8))")
        expect_line(page, "alone 48")

        cloud.plasma("vm", "migrate", vm)
        after = wait_until(lambda: (host := cloud.host_of(vm)) != before and host, "the VM has moved")
        expect(page.locator(".viewer:has(.serial) [role=status]")).to_have_text(f"Connected to {after}")
        expect_picture(page, after)
        run(page, "echo moved $((6 * 9))")
        expect_line(page, "moved 54")
        expect(page.locator(".xterm-rows > div").filter(has_text="alone 48")).to_have_count(1)

        page.keyboard.press("Control+]")
        expect(page.get_by_role("button", name="Full window").first).to_be_focused()
    assert cloud.script_errors == []


def consoles_need_the_operator_role(cloud: BrowserCloud, vm: str) -> None:
    """Other projects, viewers, other sites and wall displays are refused, and an open session ends with the role."""
    with cloud.page(READER, f"{_path(vm)}/console") as page:
        expect(page.get_by_text("need the operator role")).to_be_visible()
        reader = _token(page)
    with cloud.page(OUTSIDER, "/vms") as page:
        outsider = _token(page)
    with cloud.page(OPERATOR, "/vms") as page:
        operator = _token(page)
    for what in ("console", "screen", "screenshot", "ports/80"):
        assert _refusal(cloud, vm, what) == 401
        assert [_refusal(cloud, vm, what, Authorization=f"Bearer {each}") for each in (reader, outsider)] == [403, 403]
    assert _refusal(cloud, vm, Cookie=f"plasma-access={operator}", Origin="http://127.0.0.1:1") == 403
    assert _refusal(cloud, vm, Cookie=f"plasma-wall={operator}", Origin=cloud.url) == 401
    assert http(f"{cloud.url}/v1{_path(vm)}/console", headers={"Authorization": f"Bearer {operator}"})[0] == 426

    with (
        _open(cloud, vm, Authorization=f"Bearer {operator}") as serial,
        _open(cloud, vm, "screen", Authorization=f"Bearer {operator}") as screen,
    ):
        assert screen.recv(60) == b"RFB 003.008\n"
        cloud.plasma("iam", "unbind", OPERATOR, project_of(vm))
        assert [_close_code(each) for each in (serial, screen)] == [4403, 4403]
    cloud.plasma("iam", "bind", OPERATOR, "operator", project_of(vm))

    def sessions() -> set[tuple[str, str]]:
        audited = [json.loads(line) for line in cloud.plasma("audit", "export").splitlines()]
        return {(each["who"], each["outcome"]) for each in audited if each["what"].startswith("vm.console")}

    # Refusals are collected for a second before they are written.
    wait_until(lambda: {(OPERATOR, "done"), (READER, "refused")} <= sessions(), "both are audited", explain=sessions)


def _close_code(socket: ClientConnection) -> int:
    try:
        while True:
            socket.recv(60)
    except ConnectionClosed as closed:
        return closed.rcvd.code if closed.rcvd else 0


def _usage(page: Page, url: str) -> dict[str, float]:
    """Return the usage on /metrics, summed by metric."""
    answer = page.request.get(f"{url}/metrics")
    found: dict[str, float] = {}
    for family in text_string_to_metric_families(answer.text() if answer.ok else ""):
        for sample in family.samples:
            found[sample.name] = found.get(sample.name, 0) + sample.value
    return found


def graphs_show_usage_to_the_project_only(cloud: BrowserCloud, vm: str) -> None:
    """Traffic from the guest reaches /metrics and the graphs, FlareDB keeps it, and other projects see none of it."""
    sent, host = "plasma_vmc_vm_network_sent_bytes_total", cloud.host_of(vm)
    with cloud.page(ADMIN, f"{_path(vm)}/console") as page:
        wait_for_shell(page)
        before = wait_until(lambda: sent in (usage := _usage(page, cloud.url)) and usage, "the VM's counters")
        run(page, "ping -I eth0 -c 200 -i 0.01 -s 1000 -W 1 -q 255.255.255.255")
        wait_until(lambda: _usage(page, cloud.url).get(sent, 0) >= before[sent] + 200_000, "200 kB more")
        assert before["plasma_vmc_vm_cpu_seconds_total"] > 0
        assert before["plasma_vmc_vm_memory_used_bytes"] > 16 << 20
        assert "plasma_vmc_vm_disk_read_bytes_total" in before
        assert {"plasma_vmc_vm_wait_seconds_total", "plasma_vmc_vm_drive_seconds_total"} <= before.keys()
        page.goto(cloud.url + _path(vm))
        expect(page.locator(".vm-waits [role=status]")).to_have_text(re.compile(f"^{vm} (is slow|has not waited)"))
        assert 0 < before["plasma_vmc_pool_used_bytes"] < before["plasma_vmc_pool_size_bytes"]
        for path in (_path(vm), f"/hosts/{host}"):
            page.goto(cloud.url + path)
            expect(page.locator(".chart h3")).to_contain_text(["CPU", "Memory", "Disk", "Network"])
            expect(page.locator(".chart .u-value").nth(1)).to_have_text(re.compile(r"^[\d.]+ cores$"))
        page.goto(f"{cloud.url}/storage")
        expect(page.locator(".chart h3")).to_contain_text(re.compile(r"Pool \S+: \d+% used"))

    with cloud.page(READER, _path(vm)) as page:

        def day() -> dict[str, object] | None:
            answer = page.request.get(f"{cloud.url}/graphs{_path(vm)}?period=6h").json()
            return answer if answer["to_s"] - answer["from_s"] > 3601 else None

        wait_until(day, "FlareDB has the VM's history")
        assert "plasma_vmc_host_cpu_seconds_total" not in _usage(page, cloud.url)
        for path in (f"/graphs/hosts/{host}", "/graphs/pools", "/series/query?tenant=plasma.usage&promql=up"):
            assert page.request.get(cloud.url + path).status == 403, path
    with cloud.page(OUTSIDER, "/vms") as page:
        assert page.request.get(f"{cloud.url}/graphs{_path(vm)}").status == 403
        assert sent not in _usage(page, cloud.url)
    assert cloud.script_errors == []


def query_box_draws_and_lists_alerts(cloud: BrowserCloud) -> None:
    """A query is drawn, a mistake is explained, and an alert's text stays text."""
    rules = cloud.directory / "rules.yml"
    rule = {"alert": "Always", "expr": "vector(1)", "annotations": {"summary": "<i>it</i> fires"}}
    rules.write_text(json.dumps({"groups": [{"name": "test", "interval": "1s", "rules": [rule]}]}))
    cloud.plasma("flaredb", "tenant", "rules", "default", str(rules))
    with cloud.page(ADMIN, "/series") as page:
        box = page.get_by_label("PromQL query")
        box.fill("rate(")
        box.press("Enter")
        expect(page.locator(".query .failed")).to_be_visible()
        box.fill('label_replace(vector(42), "note", "<i>x</i>", "", "")')
        box.press("Enter")
        expect(page.locator(".query .u-series").last).to_have_text('{note="<i>x</i>"}42')
        expect(page.get_by_role("table", name="Firing alerts")).to_contain_text("<i>it</i> fires")
        expect(page.locator(".query i")).to_have_count(0)
    with cloud.page(OUTSIDER, "/series") as page:
        expect(page.locator(".query")).to_contain_text("no tenant that you can read")
        assert page.request.get(f"{cloud.url}/series/alerts").json()["count"] == 0
        assert page.request.get(f"{cloud.url}/series/query?tenant=default&promql=up").status == 403
    assert cloud.script_errors == []


def buckets_follow_the_users_rights(cloud: BrowserCloud, vm: str) -> None:
    """Upload, browse, download and share; keys stay text, HTML never runs, and roles decide."""
    cloud.plasma("s3", "bucket", "create", "files", "--project", project_of(vm))
    large = random.Random(1).randbytes(17 << 20)  # more than one part
    objects = f"{cloud.url}/buckets/files/object"
    with cloud.page(OPERATOR, "/objects") as page:
        page.get_by_role("link", name="files").click()
        expect(page.get_by_text("This folder is empty.")).to_be_visible()
        with page.expect_file_chooser() as chooser:
            page.get_by_role("button", name="Upload files").click()
        chooser.value.set_files({"name": MARKUP_KEY, "mimeType": "text/html", "buffer": PAGE})
        with page.expect_download() as download:
            page.get_by_role("link", name=MARKUP_KEY).click()
        assert download.value.path().read_bytes() == PAGE
        expect(page.locator(".buckets img")).to_have_count(0)

        address = f"{objects}?key={quote(MARKUP_KEY)}"
        headers = page.request.get(address).headers
        assert headers["content-type"] == "application/octet-stream"
        assert headers["content-security-policy"].startswith("sandbox")
        with page.expect_download():
            page.evaluate("(address) => { location.href = address; }", address)
        assert page.evaluate("localStorage.ran") is None

        page.get_by_role("button", name="Share").click()
        link = page.get_by_label("Presigned link")
        expect(link).to_have_value(re.compile("X-Amz-Signature"))
        shared = link.input_value()
        status, body, said = http(shared)
        assert (status, body, said["Content-Disposition"].split(";")[0]) == (200, PAGE, "attachment")
        assert not shared.startswith(cloud.url + "/")
        page.get_by_role("button", name="Close").click()

        as_operator = {"Authorization": f"Bearer {_token(page)}"}
        assert http(f"{objects}?key=a+b/../large", large, as_operator, "PUT")[0] == 204
        assert http(f"{objects}?key=a+b/../large", None, as_operator)[1] == large
        made = http(f"{cloud.url}/buckets/files/link?key=a+b/../large", b"", as_operator, "POST")[1]
        assert page.request.get(json.loads(made)["url"]).body() == large
        assert http(f"{objects}?key=missing", None, as_operator)[0] == 404
        page.reload()
        page.get_by_role("link", name="a b/").click()
        page.get_by_role("link", name="../").click()
        expect(page.get_by_role("row", name="large")).to_contain_text("17 MiB")

    with cloud.page(READER, "/objects") as page:
        page.get_by_role("link", name="files").click()
        expect(page.get_by_role("link", name=MARKUP_KEY)).to_be_visible()
        expect(page.get_by_role("button", name="Upload files")).to_have_count(0)
        assert http(f"{objects}?key=x", b"x", {"Authorization": f"Bearer {_token(page)}"}, "PUT")[0] == 403
    with cloud.page(OUTSIDER, "/objects") as page:
        expect(page.get_by_text("You have no buckets.")).to_be_visible()
        outsider = {"Authorization": f"Bearer {_token(page)}"}
        assert [http(each, None, outsider)[0] for each in (address, f"{cloud.url}/buckets/files")] == [403, 403]
        assert http(f"{objects}?key=x", b"x", outsider, "PUT")[0] == 403
    cloud.plasma("iam", "unbind", OPERATOR, project_of(vm))
    wait_until(lambda: http(shared)[0] == 403, "the link ends with its owner's role")
    cloud.plasma("iam", "bind", OPERATOR, "operator", project_of(vm))
    assert cloud.script_errors == []
