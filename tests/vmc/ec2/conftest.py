"""The EC2 API on a loopback port, with a real store and controller, scripted hosts, and boto3 as its client."""

import asyncio
import contextlib
import functools
import itertools
from collections.abc import Iterator

import boto3
import msgspec
import pytest
from botocore.config import Config
from running_plane import RunningPlane

from plasmacloud.base.address import Address
from plasmacloud.base.logging import kept_events
from plasmacloud.base.process import free_ports
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.common.audit.writer import open_audit
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.common.network_model import records as network
from plasmacloud.common.s3_protocol.access_keys import ACCESS_KEYS, AccessKey
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.identity import records as iam
from plasmacloud.identity.project_limits import LIMITS, ProjectLimits
from plasmacloud.identity.verifier import open_verifier
from plasmacloud.vmc.ec2.app import Ec2Api
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.service.vms.live_inventory import share_mirror
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async

SECRET = "a secret for the tests"


class Cloud:
    """The server, and the records that an administrator would have made."""

    def __init__(self, store: Store) -> None:
        self.plane = RunningPlane(store.endpoints, lease_s=60)
        self._stack = contextlib.AsyncExitStack()
        self._numbers = itertools.count(1)
        self._session = boto3.session.Session()

    def do(self, work):
        """Run a function of the store's client on the server's event loop."""
        return self.plane.do(lambda plane: work(plane.client))

    def put(self, key, record) -> None:
        self.do(lambda client: client.put(key, msgspec.json.encode(record)))

    async def start(self, client) -> None:
        for kv in await client.get(records.HOSTS, prefix=True):
            features = ()
            more = {"features": features, "hardware": NEWEST, "ovn": True, "tunnels": True, "memory_mib": 1 << 20}
            more |= {"bridges": ("vmbr0",)}
            await client.put(kv.key, msgspec.json.encode(msgspec.json.decode(kv.value) | more))
        await client.put(network.HOSTS + "h1", msgspec.json.encode(network.Host("127.0.0.1", "127.0.0.1")))
        await client.put(LEVEL_KEY, str(LEVEL))  # The OVN host has no process that could accept the release.
        await self._stack.enter_async_context(share_mirror(client))
        self._verifier = await self._stack.enter_async_context(open_verifier(client))
        audit = await self._stack.enter_async_context(open_audit(client, "vm"))
        address = Address("127.0.0.1", *free_ports(1))
        self.url = address.url_with("http")
        self._http = HttpServer(Ec2Api(None, client, self._verifier, audit), None)
        self._serving = asyncio.create_task(self._http.serve(sockets=[self._stack.enter_context(bind(address))]))

    async def stop(self, _client) -> None:
        self._http.stop()
        await self._serving
        await self._stack.aclose()

    def change_iam(self, changed: dict[str, msgspec.Struct]) -> None:
        """Write IAM records, and wait until the server knows them."""

        async def change(client) -> None:
            for key, record in changed.items():
                await client.put(key, msgspec.json.encode(record))
            revision = (await client.put(iam.CHANGES, b"0")).header.revision
            await wait_until_async(lambda: self._verifier.revision >= revision, "the server has the records")

        self.do(change)

    def add_project(self, **limits) -> str:
        """Create a project with the users admin.PROJECT, operator.PROJECT and viewer.PROJECT."""
        project = f"team{next(self._numbers)}"
        changed = {iam.PROJECTS + project: iam.Project(name=project, created_s=1.0)}
        for role in iam.Role:
            user = f"{role}.{project}"
            binding = iam.Binding(project=project, subject=user, role=role)
            changed |= {iam.USERS + user: iam.User(name=user, epoch="e", created_s=1.0), binding.key: binding}
            self.add_key(user, user=user, iam_since_s=1.0, services=("ec2",))
        self.change_iam(changed)
        self.set_limits(project, **limits)
        return project

    def set_limits(self, project: str, networks=("user",), **limits) -> None:
        self.put(
            LIMITS + project, ProjectLimits(networks=networks, uplink_addresses=("public:192.0.2.0/24",), **limits)
        )

    def add_key(self, key_id: str, **fields) -> None:
        self.put(ACCESS_KEYS + key_id.encode(), AccessKey(id=key_id, secret=SECRET, **fields))

    @functools.cache  # noqa: B019 - the cloud lives as long as its module
    def ec2(self, project: str, key: str = "", secret: str = SECRET, token: str | None = None, service: str = "ec2"):
        """Return a client for a project, by default with the key of its administrator."""
        return self._session.client(
            service,
            endpoint_url=f"{self.url}/ec2/{project}",
            region_name="plasma",
            aws_access_key_id=key or f"admin.{project}",
            aws_secret_access_key=secret,
            aws_session_token=token,
            config=Config(retries={"total_max_attempts": 1}, proxies={}, read_timeout=DEADLINE_S),
        )


@pytest.fixture(scope="module")
def cloud(vm_store: Store) -> Iterator[Cloud]:
    cloud = Cloud(vm_store)
    with kept_events():
        cloud.plane.start()
        try:
            cloud.do(cloud.start)
            yield cloud
            cloud.do(cloud.stop)
        finally:
            cloud.plane.stop()


@pytest.fixture
def project(cloud):
    return cloud.add_project()


@pytest.fixture
def ec2(cloud, project):
    return cloud.ec2(project)
