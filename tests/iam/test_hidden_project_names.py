"""No name of one project reaches the users of another, through any route, page, stream, metric or alert.

Every object of the second project has `MARKER` in its name. The routes come from the applications themselves, so a
new one is searched without any change here. A new kind of object belongs in `fill`. `test_team_isolation` covers EC2.
"""

import asyncio
import base64
import concurrent.futures
import itertools
import re
from unittest import mock

import msgspec
import pytest
from route_tables import route_tables
from team_site import TeamSite

from plasmacloud.cluster.monitoring import ALERTS
from plasmacloud.flaredb.jobs import scraper
from plasmacloud.flaredb.records import DEFAULT_TENANT, HEALTH_TENANT
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.storage_records import DiskServer, PoolRecord
from support.wait import wait_until

pytestmark = pytest.mark.extended

MARKER = "zebra"
OBSERVERS = {"owner": ("admin", "shop"), "neighbour": ("viewer", "default"), "auditor": ("viewer", "*")}
"""A policy keeps the auditor out of the second project."""
FORBID = f'forbid(principal == User::"auditor", action, resource in Project::"{MARKER}");'
OF_THE_CLUSTER = re.compile(
    r"/v1/(audit.*|log|users|groups|projects|bindings|policies|api-tokens)|/identity|/audit-entries"
)
"""What a global role shows whatever a policy says: policies do not govern IAM, and the audit log is complete."""
OWN_NAMES = ("web@shop", "lan@shop", "front@shop", "web", "h1", "h2", "default")
PARAMETERS = {
    "tab": ("snapshots", "backups", "history", "hardware", "console"),
    "project": ("shop", "default"),
    "host": ("h1", "h2"),
    "name": OWN_NAMES,
}
QUERIES = {
    "/v1/state": "part=inventory&part=replicas&part=moves&part=networks&part=health&protections=true",
    "/v1/state/stream": "part=inventory&part=replicas&part=moves&part=networks&part=health",
    "/v1/topology/trace": "from=web@shop&to=10.0.0.3&service=icmp",
    "/v1/topology/hosts-behind": "revision=0&seconds=1",
    "/v1/audit/after": "after=0",
}


def fill(site, project, prefix):
    """Give a project one object of each kind, and some that cause findings."""
    for line in f"""
        quota set {project} --allow-addresses 192.0.2.{16 if prefix else 32}/28
        network create {prefix}lan@{project} --subnet 10.0.0.0/24 --backend ovn --no-wait
        network router create {prefix}gw@{project} --network {prefix}lan --no-wait
        network group create {prefix}ssh@{project} --member {prefix}absent --no-wait
        network balancer create {prefix}front@{project} --address 10.0.0.99 --port 80 --member {prefix}web --no-wait
        vm create ticker {prefix}web@{project} --tag {prefix}tag --spread {prefix}spread --notes {prefix}notes
        vm create ticker {prefix}huge@{project} --memory 1TiB --network {prefix}lan --stopped --no-wait
        vm create ticker {prefix}gone@{project}
        vm restart {prefix}gone@{project}
        vm delete {prefix}gone@{project} --force
        vm snapshot job create hourly{len(prefix)} --at 01:00 --vm {prefix}web@{project}
        s3 bucket create {prefix}photos
        s3 bucket set {prefix}photos --project {project}
        flaredb tenant create {project}
    """.strip().splitlines():
        site.plasma(*line.split())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with TeamSite(tmp_path_factory.mktemp("site")) as site:
        site.start_iam(cheap_hashes=True)
        for project in ("shop", MARKER):
            site.ok("POST", f"{site.iam}/v1/projects/{project}", {})
        site.tokens = {name: site.add_account(name, *binding) for name, binding in OBSERVERS.items()}
        site.add_account(f"{MARKER}-admin", "admin", MARKER)
        site.ok("PUT", f"{site.iam}/v1/policies/confined", {"text": FORBID})
        fill(site, "shop", "")
        fill(site, MARKER, f"{MARKER}-")
        site.plasma("vm", "create", "ticker", "web")
        site.plane.do(add_image)
        site.console = site.serve("console", "serve", "--iam", "--iam-server", site.iam)
        wait_until(lambda: f"{MARKER}-gold" in read(site, site.admin, site.console + "/images"), "the pages are ready")
        yield site


async def add_image(plane):
    """Add an image that only one storage server has, which is a risk that findings name."""
    client, image = plane.client, f"{MARKER}-gold@{MARKER}"
    pool = msgspec.json.decode((await client.get(records.POOLS + "default")).first.value, type=PoolRecord)
    server = DiskServer(name="s1", pool="default", address=pool.address, images=("ticker", image))
    await client.put(
        records.POOLS + "default", msgspec.json.encode(msgspec.structs.replace(pool, images=server.images))
    )
    await client.put(records.SERVERS + "default/s1", msgspec.json.encode(server))
    await client.put(f"{IMAGES}default/{image}", msgspec.json.encode(CatalogEntry(version="1", shared=False)))


def read(site, token, url):
    """Return an answer. A scrape gives up on a slow store after a second, and then has nothing to search."""
    return wait_until(
        lambda: "plasma_vmc_store_up 0" not in (text := read_once(site, token, url)) and [text], "the store answers"
    )[0]


def read_once(site, token, url):
    """Return the body of any answer, or the first message of a stream, with the store's records decoded."""
    with site.http.stream("GET", url, headers={"Authorization": f"Bearer {token}"}) as answer:
        if "event-stream" not in answer.headers.get("content-type", ""):
            text = answer.read().decode(errors="replace")
        else:
            text = next((line for line in answer.iter_lines() if line.startswith(("data:", ":"))), "")
    return re.sub(r'"value":"([\w+/]+=*)"', lambda it: str(base64.b64decode(it[1] + "==")), text)


def requests_of(site):
    """Yield the path and the URL of each route that reads, for each of the first project's objects."""
    for service, base in (("api", site.console), ("console", site.console), ("iam", site.iam)):
        for path in sorted({each.path for each in route_tables()[service] if each.method == "GET"}):
            names = re.findall(r"{(\w+)}", path)
            choices = {**PARAMETERS, "name": ("web@shop", "web") if "/vms/" in path else OWN_NAMES}
            for values in itertools.product(*(choices.get(name, ("1",)) for name in names)):
                target = path.format_map(dict(zip(names, values, strict=True)))
                yield path, f"{base}{target}?{QUERIES.get(path, '')}"
                if service == "console" and not names:
                    yield path, f"{base}/live?page={target}"


def leaks(site, token):
    """Return the text around the marker, for each path whose answer has it."""
    paths, urls = zip(*requests_of(site), strict=True)
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        texts = pool.map(lambda url: read(site, token, url), urls)
        found = (re.search(rf".{{0,80}}{MARKER}.{{0,40}}", text) for text in texts)
        return {path: match[0] for path, match in zip(paths, found, strict=True) if match}


def test_the_search_finds_the_marker_for_an_administrator(site):
    expected = {"/v1/vms", "/v1/doctor", "/v1/what-if", "/metrics", "/v1/state/stream", "/v1/s3/buckets", "/activity"}
    urls = {path: url for path, url in requests_of(site) if url.startswith(site.console)}
    assert {path for path in expected if MARKER in read(site, site.admin, urls[path])} == expected


@pytest.mark.parametrize("user", OBSERVERS)
def test_no_route_page_or_stream_names_another_project(site, user):
    found = leaks(site, site.tokens[user])
    assert {path: text for path, text in found.items() if user != "auditor" or not OF_THE_CLUSTER.fullmatch(path)} == {}


@pytest.mark.parametrize("user", ["owner", "auditor"])
def test_the_event_stream_leaves_out_another_project(site, user):
    headers = {"Authorization": f"Bearer {site.tokens[user]}"}
    with site.http.stream("GET", site.console + "/v1/events", headers=headers) as answer:
        next(lines := answer.iter_lines())
        for vm in (f"{MARKER}-web@{MARKER}", "web@shop"):
            site.plasma("vm", "restart", vm)
        assert MARKER not in "".join(itertools.takewhile(lambda line: "web@shop" not in line, lines))


def test_a_project_gets_the_metrics_of_its_own_load_balancers(site):
    assert 'balancer="front@shop"' in read(site, site.tokens["owner"], site.console + "/metrics")


def test_the_tenant_default_and_its_alerts_name_no_other_project(site):
    page = read(site, site.admin, site.console + "/metrics?usage=false")
    assert ("plasma_network_balancers_down" in page, MARKER in page) == (True, False)
    page += f'plasma_flaredb_alerts{{tenant="{MARKER}"}} 1\nplasma_flaredb_alerts{{tenant="default"}} 1\n'
    feed, answer = mock.AsyncMock(), mock.Mock(status=200, body=page.encode())
    with mock.patch.object(scraper, "fetch", mock.AsyncMock(return_value=answer)):
        asyncio.run(scraper.scrape(feed, {"n1": "http://127.0.0.1:1"}, None, (HEALTH_TENANT, DEFAULT_TENANT)))
    written = {call.args[0]: b" ".join(call.args[2]) for call in feed.write.await_args_list}
    assert [MARKER.encode() in written[tenant] for tenant in (HEALTH_TENANT, DEFAULT_TENANT)] == [True, False]
    assert b"plasma_flaredb_alerts" in written[DEFAULT_TENANT]
    # The platform's alerts read the complete copy, but are stored in `default` and sent with its name.
    assert [it.name for it in ALERTS if re.search(r"\b(tenant|project|vm|balancer|member|bucket)\b[,)]", it.when)] == []
