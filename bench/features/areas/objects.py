"""S3 requests from one client beside SeaweedFS, with three copies each, and the commands of object storage."""

import contextlib
import random
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final, Unpack

from bench import s3
from bench._services import Servers, in_flight
from bench.features.cases import CLI, READS, Area, Case, Options, Reference, cli, shell, untimed
from bench.features.installed import ONE_KEY
from bench.features.standalone import served
from bench.features.system import System
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.common.s3_protocol.signing import UNSIGNED

_OBJECTS: Final = 200
_START_S: Final = 180.0
_WRITES: Final = 20
_SEAWEEDFS: Final = Reference("SeaweedFS", program="weed")


@contextlib.asynccontextmanager
async def _filled(directory: Path, start: Callable[[Servers], None], count: int) -> AsyncIterator[System]:
    """Yield a system whose bucket has folders of ten objects."""
    paths = [S3Path("bench", f"{number // 10:05}/{number % 10}") for number in range(count)]
    async with served(directory, start) as (system, servers):
        account = S3Account(endpoint=servers.urls[0], access_key="bench", secret_key=s3.SECRET)
        async with S3Client(account) as client:
            await servers.until(lambda: client.ask("PUT", S3Path("bench")), _START_S)
            await servers.until(lambda: in_flight(32, paths, lambda path: client.ask("PUT", path, b"x")), _START_S)
            system.s3 = client
            yield system


@contextlib.asynccontextmanager
async def object_stores(directory: Path, scale: int) -> AsyncIterator[System]:
    async with contextlib.AsyncExitStack() as stack:
        ours = await stack.enter_async_context(_filled(directory, s3.lightningstor, _OBJECTS * scale))
        if shutil.which("weed"):
            ours.peer = await stack.enter_async_context(_filled(directory, s3.seaweedfs, _OBJECTS * scale))
        yield ours


def _request(text: str, body: bytes = b"", headers: dict[str, str] | None = None, **options: Unpack[Options]) -> Case:
    """Return a request such as ``GET key?name=value``. Its body is not signed, because SeaweedFS would not check it."""

    async def run(system: System) -> str:
        assert system.s3
        method, _, target = system.expand(text).partition(" ")
        key, _, query = target.partition("?")
        named = dict(each.partition("=")[::2] for each in query.split("&") if each)
        sent = {"x-amz-content-sha256": UNSIGNED, **(headers or {})}
        return (await system.s3.ask(method, S3Path("bench", key), body, sent, **named)).decode("latin-1")

    repeats = READS if text.startswith(("GET", "HEAD")) else 3 if len(body) > 1 << 20 else _WRITES
    options.setdefault("beside", _SEAWEEDFS)
    return Case("S3", text, run, repeats, **options)


async def _upload_in_parts(system: System) -> str:
    async def parts() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield _LARGE

    assert system.s3
    await system.s3.upload(S3Path("bench", "z/parts"), parts(), 3 * len(_LARGE))
    return ""


_LARGE: Final = random.Random(1).randbytes(8 << 20)
_PAGE: Final = "GET ?list-type=2&max-keys=20"

AREA: Final = Area(
    object_stores,
    _OBJECTS,
    "objects",
    (
        _request("PUT z/small$i", _LARGE[:4000], title="PUT 4 kB"),
        _request("GET z/small0", title="GET 4 kB"),
        _request("HEAD z/small0", title="HEAD"),
        _request("PUT z/copy$i", headers={"x-amz-copy-source": "/bench/z/small0"}, title="copy 4 kB"),
        _request("DELETE z/copy$i", title="DELETE"),
        _request("PUT z/large$i", _LARGE, title="PUT 8 MiB"),
        _request("GET z/large0", title="GET 8 MiB"),
        _request("GET z/large0", headers={"range": "bytes=5000000-5003999"}, title="GET range"),
        Case("S3", "multipart upload", _upload_in_parts, 1, _SEAWEEDFS),
        _request(_PAGE, expect="<Contents>", title="list objects"),
        _request(f"{_PAGE}&delimiter=/", expect="<CommonPrefixes>", title="list folders"),
        cli("s3 status", exits=(0, 1)),
        cli("s3 heal"),
        cli("s3 lost"),
        cli("s3 user create ann"),
        cli("s3 user set ann --service s3"),
        cli("s3 user list"),
        cli("s3 bucket create logs --owner ann"),
        cli("s3 bucket set logs --quota 1GiB"),
        cli("s3 bucket list"),
        cli("s3 bucket replication"),
        cli("s3 bucket delete logs"),
        cli("s3 user delete ann"),
        cli("s3 webhook set hook http://127.0.0.1:1/never-called"),
        cli("s3 webhook list"),
        cli("s3 webhook delete hook"),
        untimed(shell("mkdir vault")),
        untimed(cli("backup key backup.key")),
        cli("backup run vault --buckets bench --key-file backup.key", title="backup run of a bucket"),
        cli("backup restore-bucket vault bench --as restored --key-file backup.key"),
    ),
    {CLI: ONE_KEY, "S3": Reference("HEAD of the bucket", _request("HEAD "))},
)
