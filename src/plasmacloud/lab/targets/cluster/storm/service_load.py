"""Writes objects and metric samples throughout a storm, and reads back those that were acknowledged."""

import asyncio
import contextlib
import hashlib
import itertools
import time
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.lab.targets.cluster.storm.api import Api
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.lab.targets.cluster.storm.state import Storm

_NAME: Final = "storm"
_SERIES: Final = 16  # enough to reach every region
_PAUSE_S: Final = 2.0
_TIMEOUT_S: Final = 15.0


class ServiceLoad:
    """The clients of one deployment's object storage and metrics database."""

    def __init__(self, deployment: Deployment, api: Api) -> None:
        self._deployment, self._api = deployment, api
        self._keys: dict[str, str] = {}
        self._numbers = itertools.count(1)
        self._objects: set[int] = set()
        self._samples: set[int] = set()
        self._audited_samples: set[int] = set()

    async def prepare(self) -> None:
        """Create the access key and the bucket. Raises `CloudError`."""
        output = await self._deployment.set_up("s3", "user", "create", _NAME, "-o", "json")
        self._keys = msgspec.json.decode(output[output.index("{") : output.rindex("}") + 1])
        await self._deployment.set_up("s3", "bucket", "create", _NAME, "--owner", _NAME)

    async def write(self, storm: Storm) -> None:
        """Write until cancelled. A write that fails may or may not have happened, and is not judged."""
        for number in self._numbers:
            with contextlib.suppress(S3Failed, ConfigError):
                async with self._s3() as s3:
                    await s3.ask("PUT", S3Path(_NAME, str(number)), _body(number))
                self._objects.add(number)
                storm.journal.observations.acknowledged += 1
            line = f"{_NAME},series={number % _SERIES} number={number} {time.time_ns()}\n".encode()
            if (await self._api.send("POST", "/write", line, role="metrics", timeout_s=_TIMEOUT_S)).is_complete:
                self._samples.add(number)
                storm.journal.observations.acknowledged += 1
            await asyncio.sleep(_PAUSE_S)

    async def upload_large(self) -> str:
        """Upload one object of several megabytes, and return why that failed or an empty string."""
        number = -next(self._numbers)
        try:
            async with self._s3() as s3:
                await s3.ask("PUT", S3Path(_NAME, str(number)), _body(number))
        except S3Failed as error:
            return f"an upload failed with {error.code}: {error}"
        self._objects.add(number)
        return ""

    async def audit(self, storm: Storm) -> None:
        """Read back what was acknowledged since the last audit, and require that there is something."""

        async def idle() -> str:
            return "no object is accepted" if not self._objects else "" if self._samples else "no sample is accepted"

        await storm.require("healing/data-services", idle)
        objects, samples, self._objects, self._samples = self._objects, self._samples, set(), set()
        self._audited_samples |= samples
        samples = set(self._audited_samples)  # A merge or a restore could also lose earlier samples.
        storm.journal.check("data/objects", await storm.persisting(lambda: self._read_objects(objects)))
        storm.journal.check("data/samples", await storm.persisting(lambda: self._read_samples(samples)))
        self._audited_samples -= samples
        storm.journal.observations.lost += len(objects) + len(samples)

    async def _read_objects(self, unread: set[int]) -> str:
        problem = "the content is wrong"
        async with self._s3() as s3:
            for number in sorted(unread):
                try:
                    if await s3.ask("GET", S3Path(_NAME, str(number))) == _body(number):
                        unread.remove(number)
                except S3Failed as error:
                    problem = str(error)
                    if not error.code:
                        break
        return f"{len(unread)} acknowledged objects cannot be read: {problem}" if unread else ""

    async def _read_samples(self, unread: set[int]) -> str:
        answer = await self._api.get(f"/api/v1/query?query={_NAME}_number[1y]", role="metrics")
        unread -= {int(float(value)) for series in answer["data"]["result"] for _, value in series["values"]}
        return f"{len(unread)} acknowledged samples are missing" if unread else ""

    def _s3(self) -> S3Client:
        machine = self._deployment.with_role("objects")[0]
        account = S3Account(
            endpoint=self._api.url(machine, "objects"),
            access_key=self._keys["access_key_id"],
            secret_key=self._keys["secret_access_key"],
        )
        return S3Client(account, attempts=1, timeout_s=_TIMEOUT_S, internal=self._api.tls(machine))


def _body(number: int) -> bytes:
    return hashlib.shake_128(str(number).encode()).digest(4 << 20 if number < 0 else 10 ** (2 + number % 4))
