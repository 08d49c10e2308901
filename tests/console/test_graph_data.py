"""The figures behind the graphs: the pool forecast, what /metrics shows to whom, and presigned links."""

import datetime
from urllib.parse import parse_qs, urlsplit

import botocore.auth
import pytest
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from prometheus_client.parser import text_string_to_metric_families
from stories import Story

from plasmacloud.backup.coverage import sources_of
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.console.server.viewers.charts import pool_chart
from plasmacloud.console.server.viewers.flaredb_client import times_of
from plasmacloud.console.server.viewers.object_store import attachment, presign
from plasmacloud.flaredb.records import USAGE_TENANT
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.decisions import Decision
from plasmacloud.vmc.api.usage import render_usage
from plasmacloud.vmc.host.usage.samples import HOST, Sample, UsageReport
from plasmacloud.vmc.service.space_outlook import PoolSpace

HOUR = 3600


@pytest.mark.parametrize("days_left", [None, 0.0, 0.01, 0.55, 37.0, 1000.0])
def test_the_graph_of_a_pool_has_the_forecast_of_its_table(days_left: float | None) -> None:
    space = PoolSpace(used_bytes=900, promised_bytes=0, days_left=days_left)
    chart = pool_chart("p", [(0, 100, 1000), (HOUR, 900, 1000)], HOUR, space)
    assert ("no forecast" if days_left is None else f"full in {space.time_left}.") in chart.note
    assert all(len(line.values) == len(chart.times) for line in chart.lines)
    assert all(0 <= value <= 1000 for line in chart.lines for value in line.values if value is not None)


def test_the_usage_tenant_is_not_a_backup_source() -> None:
    assert list(sources_of(Story(1).snapshot().inventory, {}, ["default", USAGE_TENANT])) == ["metrics/default"]


def test_refreshes_query_the_same_times() -> None:
    assert times_of(100_001.5, HOUR) == times_of(100_004, HOUR)
    assert len(times_of(1e9, 30 * 86_400)) == 361


def test_metrics_show_a_vm_once_and_only_to_its_project() -> None:
    story = Story(2)
    story.run(**{"web": 1, "db@shop": 1})
    now = story.snapshot()
    samples = {vm.spec.uuid: [Sample(0, 1, 2.5, 7)] for vm in now.inventory.vms.values() if vm.spec}
    report = UsageReport(cpus=4, memory_bytes=9, samples={HOST: [Sample(0, 0, 9.0, 8)], **samples})

    def seen(actor: Actor) -> list[tuple[str, str]]:
        page = render_usage(now.inventory, now.disks, {"h1": report, "h2": report}, actor).decode()
        found = [sample for family in text_string_to_metric_families(page) for sample in family.samples]
        return sorted((each.name, each.labels.get("vm") or each.labels["host"]) for each in found)

    shop = Actor("ann", lambda _action, project, _name: Decision(allowed=project == "shop", why=""))
    assert seen(shop) == [
        ("plasma_vmc_vm_cpu_seconds_total", "db@shop"),
        ("plasma_vmc_vm_memory_used_bytes", "db@shop"),
    ]
    assert [who for name, who in seen(UNRESTRICTED) if name.endswith("cpu_seconds_total")] == [
        "h1",
        "h2",
        "db@shop",
        "web",
    ]


@pytest.mark.parametrize("key", ["plain", "a b/ü+?#%.html", "a/../b", "a//b/"])
def test_a_presigned_link_has_the_signature_that_botocore_computes(key: str) -> None:
    account = S3Account(endpoint="https://s3.example:9000", access_key="KEY", secret_key="secret", session_token="t/+")
    url = presign(account, S3Path("files", key), 60, datetime.datetime(2030, 1, 2, tzinfo=datetime.UTC).timestamp())
    assert "/../" not in url
    unsigned, _, signature = url.rpartition("&X-Amz-Signature=")
    signer = botocore.auth.S3SigV4QueryAuth(Credentials("KEY", "secret", "t/+"), "s3", "us-east-1")
    request = AWSRequest("GET", unsigned)
    request.context["timestamp"] = "20300102T000000Z"
    assert signature == signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)
    assert parse_qs(urlsplit(url).query)["response-content-disposition"] == [attachment(key)]


def test_a_key_cannot_break_out_of_the_download_header() -> None:
    assert attachment('dir/a"; x=\r\n.html') == "attachment; filename*=UTF-8''a%22%3B%20x%3D%0D%0A.html"
