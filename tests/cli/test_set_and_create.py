"""For every kind of resource, `set` changes only what it names, and `create` never replaces.

The tests compare the whole store, so they need no knowledge of a resource's record. A new command, option or route
fails them until it is in `KINDS`, or in `WITHOUT_TEST` with a reason.
"""

import asyncio
import contextlib
import json
import re
import shlex
from dataclasses import dataclass
from unittest.mock import AsyncMock, MagicMock

import click
import httpx
import msgspec
import pytest
from iam_server import IamServer, User
from openid_provider import OpenIdProvider
from route_tables import route_tables

from plasmacloud.base.pki import init_authority
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.cli.main import cli
from plasmacloud.client import Client, SyncClient
from plasmacloud.common.http_api.access import make_access
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.iam.passwords import Passwords
from plasmacloud.operations.api.app import make_app
from plasmacloud.vmc.model.pool_settings import POOL_SETTINGS
from plasmacloud.vmc.model.records import POOLS, VMS, VmSpec, encode_record
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.sites.records import SETTINGS, SiteSettings
from support.cli import Cli
from support.store import ChainFire
from support.wait import DEADLINE_S

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")


@dataclass(frozen=True)
class Kind:
    """A resource. ``create`` and ``again`` are arguments of ``WORDS create``; the second must be refused.

    ``settings`` has the options of ``WORDS set NAME``, each with two values as ``--flag FIRST|SECOND``, or as
    ``--flag|--no-flag``. ``others`` are options that cannot be changed back, or that another option covers.
    """

    words: str
    name: str = ""
    create: str = ""
    again: str = ""
    settings: str = ""
    others: str = ""
    routes: str = ""


def network(words, path, name, create, again, settings, others=""):
    routes = f"PUT /v1/{path}/{{name}}, PATCH /v1/{path}/{{name}}"
    return Kind(f"network {words}".strip(), name, f"{name} {create}", f"{name} {again}", settings, others, routes)


JOB = "--at 02:30|03:30 --time-zone Asia/Tokyo|UTC --vm db|gone --in-project a|b --tag a|b --keep 20|21 "
JOB += "--keep-weekly 4|5 --keep-monthly 12|13"
KINDS = [  # Each may use the earlier ones.
    Kind(
        *("iam user", "", "bob --machine", "bob --new-password-file {password}"),
        routes="POST /v1/users/{name}",
    ),
    Kind(
        *("iam group", "ops", "ops", "ops bob", "--member ann|bob"),
        routes="POST /v1/groups/{name}, PATCH /v1/groups/{name}",
    ),
    Kind(
        *("iam project", "shop", "shop", "shop", "--description one|two"),
        routes="POST /v1/projects/{name}, PATCH /v1/projects/{name}",
    ),
    Kind(
        "iam provider",
        "corp --issuer {issuer} --client-id plasma",
        settings="--client-secret-file {password}|{other} --user-claim sub|email --make-users|--no-make-users "
        "--groups-claim a|b --group a=ops|b=ops --scope openid|'openid email' --lifetime 1h|2h --ca {ca}|{empty}",
        others="--issuer --client-id",
        routes="POST /v1/providers/{name}, PATCH /v1/providers/{name}",
    ),
    Kind(
        "quota",
        "shop",
        settings="--vms 1|2 --cpus 3|4 --memory 1GiB|2GiB --disk 3GiB|4GiB --snapshots 5GiB|6GiB --buckets 7GiB|8GiB "
        "--backups 9GiB|10GiB --host-device gpu=1|gpu=2 --max-priority 1|2 --allow-network user|bridge:br0 "
        "--allow-addresses 192.0.2.0/28|198.51.100.0/28",
        routes="PATCH /v1/quotas/{project}",
    ),
    network(
        *("", "networks", "lan", "--subnet 10.0.0.0/24 --backend ovn", "--subnet 10.1.0.0/24"),
        "--subnet 10.0.0.0/24|10.0.0.0/23 --subnet6 fd00::/64|fd01::/64 --dns 192.0.2.1|192.0.2.2 --mtu 1300|1400",
        "--backend",
    ),
    network(
        *("router", "routers", "gw", "--network lan", "--network lan"),
        "--address 192.0.2.10/24|192.0.2.11/24 --via 192.0.2.1|192.0.2.2 --address6 fd02::5/64|fd02::6/64 "
        "--via6 fd02::1|fd02::2 --uplink a|b",
        "--network",
    ),
    network(
        *("port", "ports", "box", "--network lan --host h1", "--network lan --host h3"),
        *("--host h1|h2 --address 10.0.0.8|10.0.0.9", "--network --member"),
    ),
    network(
        *("group", "security-groups", "ssh", "--member x --member y", "--allow any"),
        "--member a|b --allow tcp/22|icmp --allow-out udp/53|tcp/53",
    ),
    network(
        *("floating", "floating-addresses", "www", "--address 192.0.2.20 --to x", "--address 192.0.2.22 --to c"),
        "--address 192.0.2.20|192.0.2.21 --to x|y",
    ),
    network(
        *("balancer", "load-balancers", "front", "--address 192.0.2.30 --port 1", "--address 192.0.2.32 --port 2"),
        "--address 192.0.2.30|192.0.2.31 --port 80|81 --member a|b --member-port 8080|8081 --protocol udp|tcp",
    ),
    Kind(
        *("vm", "web", "ticker web --stopped --no-wait", "ticker web --cpus 8 --no-wait"),
        "--cpus 2|3 --memory 1GiB|2GiB --priority 1|2 --spread a|b --screen|--no-screen --replicas 1|2 --tag a|b "
        "--disk-iops 100|200 --disk-mibps 10|20 --freeze-timeout 2s|3s --watchdog|--no-watchdog --notes a|b "
        "--cpu-limit 0.5|2 --net-limit 10Mbit|1Gbit --stop-timeout 1m|2m --no-balance|--balance "
        "--deletion-protection|--no-deletion-protection",
        others=".*",  # One table declares the settings of VMs, and one function applies them all.
        routes="POST /v1/vms, PATCH /v1/vms/{name}",
    ),
    Kind("vm disk", "", "web 1MiB --name data --no-wait", "web 2MiB --name data", routes="POST /v1/vms/{name}/disks"),
    Kind("vm snapshot", again="db first --description other", routes="POST /v1/vms/{name}/snapshots"),
    Kind(
        *("vm snapshot job", "hourly", "hourly --at 01:00", "hourly --at 04:00", JOB),
        routes="POST /v1/snapshot-jobs/{job}, PATCH /v1/snapshot-jobs/{job}",
    ),
    Kind(
        *("backup destination", "default", "default s3://vault {s3} --s3-access-key a"),
        "default s3://vault {s3} --s3-access-key c",
        "--s3-endpoint http://127.0.0.1:1|http://127.0.0.1:2 --s3-region a|b --s3-access-key a|b "
        "--s3-secret-key-file {password}|{other}",
        routes="PUT /v1/backup-destinations/{destination}, PATCH /v1/backup-destinations/{destination}",
    ),
    Kind(
        "backup destination",
        create="offsite s3://offsite {s3} --s3-access-key a",
        again="offsite /mnt --key-file {key}",
    ),
    Kind(
        *("backup job", "nightly", "nightly --at 01:00", "nightly --at 04:00"),
        f"{JOB} --exclude-disk a|b --destination offsite|default",
        routes="POST /v1/backup-jobs/{job}, PATCH /v1/backup-jobs/{job}",
    ),
    Kind(
        *("s3 user", "annkey", "ann --iam --access-key annkey", "bob --access-key annkey"),
        "--service s3|ec2",
        "--policy",  # A key with a policy is valid only for S3.
    ),
    Kind(
        *("s3 bucket", "photos", "photos --versioning", "photos"),
        "--owner ann|root --project shop|default --quota 1GiB|2GiB --max-objects 1|2",
        routes="POST /v1/s3/buckets, PATCH /v1/s3/buckets/{name}",
    ),
    Kind(
        "s3 webhook",
        "hook https://127.0.0.1:1/",
        settings="--token-file {password}|{other} --ca-file {ca}|{empty} --project shop|default",
    ),
    Kind("flaredb tenant", create="hourly", again="hourly --duplicates largest"),
    Kind("flaredb tenant", create="daily", again="daily"),
    Kind(
        *("flaredb tenant", "shop", "shop", "shop --duplicates largest"),
        "--retention 30d|40d --max-series 10|20 --regions 2|3 --rollup 1h:hourly|1d:daily",
        "--duplicates --replica-label --token-file",
        "POST /v1/flaredb/tenants, PATCH /v1/flaredb/tenants/{name}",
    ),
    Kind("pool", "default", settings="--replicas 2|3 --overcommit 2|4", routes="PATCH /v1/pools/{name}"),
    Kind(
        "site",
        settings="--network a=b|a=c --pool a=b|a=c --bandwidth 1MiB|2MiB --lag-target 1m|2m",
        routes="PATCH /v1/site",
    ),
    Kind("cluster failover", settings="--restart-delay 1m|2m --lease 20s|30s", routes="PATCH /v1/cluster/failover"),
    Kind(
        "cluster migration",
        settings="--bandwidth 30MiB|40MiB --on-host-stop migrate|shutdown --auto-repair rules|off",
        routes="PATCH /v1/cluster/migration",
    ),
]
WITHOUT_TEST = {
    "it has a single setting": r"(host|image|cluster (store|zone)|iam policy|vm (password|user-data)) set|"
    r"PATCH /v1/((hosts|images)/\S+|cluster/(zones|resync-rate|level)|vms/\S+/nics/\S+)|"
    r"PUT /v1/(policies|bindings|users|flaredb/tenants)/\S+|PUT \S+/(cdrom|hold)",
    "a request names one thing to change": r"PATCH /v1/(backup-coverage|vms/\S+/disks/\S+)",
    "it declares a whole resource, like `apply`": r"PUT /v1/(topology|(groups|projects|providers|backup-jobs)/\S+|"
    r"vms/\{name\}(/(disks|nics)/\S+)?)",
    "the server chooses a new name": r"(token|vm backup) create|POST /v1/(api-tokens|site/token|vms/\S+/nics)",
    "`tests/vmc/storage` tests it on a storage server": r"image create|PUT /v1/(images/\S+|vms/\S+/import)",
    "it writes a file that the user has named": r"ha backup create",
}
NOT_SETTINGS = re.compile(
    r"--(api|endpoints|timeout|output|no-color|cacert|cert|key|user|password-file|project)|"
    r"--(yes|confirm|dry-run|trial|wait|no-wait|within)|--(remove|deny)-.*"
)
BOOKKEEPING = re.compile(
    r"/(audit|log|tasks|served|changes|allocation|cursors|migrations|migrating)\b|\.(rescheduled_ns|changed_ms|version)\b|/claims?/"
)
"""The records and fields that note when or how often something was changed."""


def find(words):
    command = cli
    for word in words.split():
        command = command.get_command(click.Context(command), word)
    return command


def flags(command):
    return {flag for it in command.params if isinstance(it, click.Option) for flag in it.opts if flag.startswith("--")}


def commands(group=cli, path=""):
    for name in group.list_commands(click.Context(group)):
        command = group.get_command(click.Context(group), name)
        if isinstance(command, click.Group):
            yield from commands(command, f"{path}{name} ")
        elif name in ("set", "create"):
            yield path + name


def changes_of(kind):
    """Yield the arguments that fill each setting, those that change it, and those that undo the change."""
    words, known = iter(shlex.split(kind.settings)), flags(find(f"{kind.words} set")) if kind.settings else ()
    for flag in words:
        if "|" in flag:
            first, second = flag.split("|")
            yield [first], [second], [first]
            continue
        first, second = next(words).split("|")
        removers = {f"--remove-{flag[2:]}", flag.replace("--allow-", "--deny-"), flag.replace("--tag", "--untag")}
        if remover := (removers - {flag}).intersection(known):
            item = second.partition("=")[0].rpartition("1d:")[2]  # A group and a rollup are removed by their key.
            yield [flag, first], [flag, second], [min(remover, key=lambda it: "remove" not in it), item]
        else:
            yield [flag, first], [flag, second], [flag, first]


def leaves(value, path):
    if isinstance(value, dict):
        return {leaf: it for name, inner in value.items() for leaf, it in leaves(inner, f"{path}.{name}").items()}
    return {path: value}


class Cloud:
    """A store that has one resource of each kind, with all its settings filled in."""

    def __init__(self, keys, run, values):
        self.keys, self._run, self._values = keys, run, values

    def plasma(self, kind, verb, arguments):
        words = [*kind.words.split(), verb, *shlex.split(arguments.format_map(self._values))]
        words += [it for it in ("--yes", "--no-wait") if it in flags(find(f"{kind.words} {verb}"))]
        return self._run(kind)(*words)

    def set(self, kind, arguments):
        result = self.plasma(kind, "set", f"{kind.name} {shlex.join(arguments)}")
        assert result.exit_code == 0, f"{kind.words} set {arguments}: {result.output} {result.exception!r}"

    def records(self):
        stored = {it.key.decode(): it.value for it in self.keys.get("/", prefix=True)}
        return {key: value for key, value in stored.items() if not BOOKKEEPING.search(key)}

    def fields(self):
        fields = {}
        for key, value in self.records().items():
            with contextlib.suppress(ValueError):
                value = json.loads(value)
            fields |= leaves(value, key)
        return {path: value for path, value in fields.items() if not BOOKKEEPING.search(path)}

    def changes_since(self, before):
        now = self.fields()
        return {path: now.get(path) for path in before.keys() | now.keys() if before.get(path) != now.get(path)}

    def write(self, before, after):
        """Change the records that differ, from ``before`` to ``after``."""
        for key in before.keys() | after.keys():
            if key not in after:
                self.keys.delete(key)
            elif before.get(key) != after[key]:
                self.keys.put(key, after[key])


def request_without_server(settings, method, path, kind, body):
    return settings.call(method, f"/v1/site{path}", kind, body)


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cloud")
    values = {name: folder / name for name in ("password", "other", "empty", "key")}
    for name, text in {"password": "correct horse", "other": "other", "empty": "", "key": "5a" * 32}.items():
        values[name].write_text(text)
    init_authority(folder / "pki")
    values["ca"] = folder / "pki" / "ca.crt"
    values["s3"] = "--key-file {key} --s3-endpoint http://127.0.0.1:1 --s3-secret-key-file {password}".format_map(
        values
    )
    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("plasmacloud.backup.catalog.addition._check_access", AsyncMock())
        patch.setattr("plasmacloud.iam.server.Passwords", lambda: Passwords(memory_kib=64))
        patch.setattr("plasmacloud.cli.site.commands.request", request_without_server)
        store = stack.enter_context(ChainFire(folder / "store"))
        keys = stack.enter_context(SyncClient([store.address]))
        values["issuer"] = stack.enter_context(OpenIdProvider().serving()).url
        root, ann = User(folder / "root", store), User(folder / "ann", store)
        root.does("iam", "init", "ann", "--new-password-file", values["password"])
        server = IamServer(store, folder)
        stack.callback(server.process.stop)
        server.start()
        ann.log_in("ann", "correct horse", server.url)
        db = VmSpec(name="db", uuid="00000000-0000-4000-8000-000000000000", image="ticker", running=False)
        first = Snapshot(id="0" * 16, name="first", uuid=db.uuid, disk=db.disk, pool="default", taker="s1")
        keys.put(LEVEL_KEY, str(LEVEL))
        keys.put(POOLS + "default", encode_record(PoolRecord(name="default", address="", images=("ticker",))))
        keys.put(POOL_SETTINGS + "default", "{}")
        keys.put(VMS + db.name, encode_record(db))
        keys.put(first.key, msgspec.json.encode(first))
        keys.put(SETTINGS, msgspec.json.encode(SiteSettings(paired=True)))
        cloud = Cloud(keys, lambda kind: (ann if kind.words.startswith("iam") else root).plasma, values)
        cloud.address = store.address
        for kind in KINDS:
            if kind.create:
                result = cloud.plasma(kind, "create", kind.create)
                assert result.exit_code == 0, f"{kind.words} create: {result.output} {result.exception!r}"
            for fill, _, _ in changes_of(kind):
                cloud.set(kind, fill)
        yield cloud


def each(kinds):
    return pytest.mark.parametrize("kind", kinds, ids=lambda it: it.words)


def test_every_command_option_and_route_that_creates_or_changes_a_resource_is_tested():
    tested = {f"{it.words} set" for it in KINDS if it.settings} | {f"{it.words} create" for it in KINDS if it.again}
    tested |= {route for it in KINDS for route in it.routes.split(", ") if route}
    routes = {
        f"{method} {path}"
        for app in ("api", "iam")
        for method, path, handler in route_tables()[app]
        if method in ("PUT", "PATCH")
        or (method == "POST" and re.match("Create|Add|Take a snap", handler.summary or ""))
    }
    existing = routes | {*commands()}
    assert tested <= existing
    assert [it for it in sorted(existing - tested) if not re.fullmatch("|".join(WITHOUT_TEST.values()), it)] == []
    for kind in (it for it in KINDS if it.settings):
        covered = {*re.findall(r"--[\w-]+", kind.settings)}
        options = [it for it in flags(find(f"{kind.words} set")) - covered if not NOT_SETTINGS.fullmatch(it)]
        assert [it for it in options if not re.fullmatch(kind.others.replace(" ", "|"), it)] == [], kind.words


@each([it for it in KINDS if it.settings])
def test_set_changes_only_the_setting_that_it_names(cloud, kind):
    filled, touched = cloud.fields(), set()
    for _, change, undo in changes_of(kind):
        cloud.set(kind, change)
        changed = cloud.changes_since(filled)
        assert changed, change
        assert not touched & changed.keys(), f"{change} changes a field of another option"
        touched |= changed.keys()
        cloud.set(kind, undo)
        assert cloud.changes_since(filled) == {}, change


@each([it for it in KINDS if it.again])
def test_create_refuses_a_name_that_exists(cloud, kind):
    before = cloud.fields()
    result = cloud.plasma(kind, "create", kind.again)
    assert (result.exit_code != 0, "already" in result.stderr) == (True, True), result.output
    assert cloud.changes_since(before) == {}


@each([it for it in KINDS if it.settings.count("|") > 1 and not it.words.startswith("iam")])
def test_set_keeps_what_a_concurrent_request_has_changed(cloud, kind, monkeypatch):
    """The rival's records appear before each write of the command in turn. IAM's races are in `tests/iam`."""
    (_, ours, _), *_, (_, theirs, _) = changes_of(kind)
    original, filled, write = cloud.records(), cloud.fields(), Client._write
    cloud.set(kind, theirs)
    of_rival, expected = cloud.records(), cloud.changes_since(filled)
    cloud.write(of_rival, original)

    async def write_after_rival(client, *request):
        nonlocal countdown
        if (countdown := countdown - 1) == -1 and await asyncio.to_thread(cloud.records) == original:
            await asyncio.to_thread(cloud.write, original, of_rival)
            races.append(True)
        return await write(client, *request)

    monkeypatch.setattr(Client, "_write", write_after_rival)
    for position in range(10):
        countdown, races = position, []
        result = cloud.plasma(kind, "set", f"{kind.name} {shlex.join(ours)}")
        countdown, changed = -1, cloud.changes_since(filled)
        cloud.write(cloud.records(), original)
        if not races:
            break
        assert changed.items() >= expected.items()
        assert (changed.keys() > expected.keys()) == (result.exit_code == 0), result.output
    assert position > 0


@each([it for it in KINDS if it.words.startswith("network")])
def test_the_routes_of_networks_follow_the_same_rules(cloud, kind):
    """The commands do not use these routes, but the console does."""

    async def send_all():
        async with Client([cloud.address], timeout=DEADLINE_S) as client:
            transport = httpx.ASGITransport(make_app(client, MagicMock(), make_access(listen="127.0.0.1:1")))
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:1") as http:
                path = kind.routes.split()[-1].format(name=kind.name)
                stored = (await http.get(path)).json()
                assert (await http.put(path, json=stored, headers={"If-None-Match": "*"})).status_code == 409
                for field, value in stored.items():
                    assert (await http.patch(path, json={field: value})).json()["differences"] == []
                    if isinstance(value, list) and field != "networks":
                        for part, left in (("remove", value[:-1]), ("add", value)):
                            await http.patch(path, json={part: {field: value[-1:]}})
                            assert (await http.get(path)).json().get(field, left) == left

    before = cloud.fields()
    asyncio.run(send_all())
    assert cloud.changes_since(before) == {}


@pytest.mark.parametrize("text", ["# groups:\n", "---\n", "---\n# none\n...\n", "{}", "~", "groups:\n"])
def test_a_rule_file_without_content_removes_no_rules(cloud, tmp_path, text):
    root, file = Cli("flaredb", "tenant", "rules", "shop", env={"PLASMA_ENDPOINTS": cloud.address}), tmp_path / "rules"
    file.write_text(text)
    assert "groups: []" in root.fails(file)
    file.write_text("groups: []")
    assert "0 rules" in root.ok(file)
