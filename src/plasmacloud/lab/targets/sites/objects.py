"""The objects of ``site-loss``. Each key is one object, whose bytes are derived from its value."""

import asyncio
import secrets
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import reported_as
from plasmacloud.common.http_api.http_client import client_tls
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.data_services.clients import body_of
from plasmacloud.lab.targets.sites.rig import OBJECTS_PORT, Site, SitesRig
from plasmacloud.lab.targets.sites.service import SiteService

_USER: Final = "lab"
_MOST_BYTES: Final = 64 << 10
_READERS: Final = 8
_ALTERED: Final = -1
"""The value of an object with wrong bytes. No client writes it."""


class ObjectService(SiteService):
    name, command, subject = "objects", ("s3", "bucket"), "shop"

    def __init__(self, rig: SitesRig) -> None:
        super().__init__(rig)
        self._secrets: dict[str, str] = {}

    async def prepare(self, site: Site) -> None:
        self._secrets[site.name] = secret = secrets.token_hex(16)
        settings = {
            "endpoint_url": site.url(OBJECTS_PORT),
            "aws_access_key_id": _USER,
            "aws_secret_access_key": secret,
            "ca_bundle": site.ca,
        }
        secret_file, credentials = site.directory / "s3.secret", "".join(f"{n} = {v}\n" for n, v in settings.items())
        for file, text in ((secret_file, secret), (_credentials_file(site), credentials)):
            file.touch(0o600)
            file.write_text(text)
        # This command bypasses the operator's log, because it prints the secret.
        added = await site.cloud.run("s3", "user", "create", _USER, "--access-key", _USER, "--secret-file", secret_file)
        if added.status:
            raise WaitTimeout(f"plasma s3 user create failed at site {site.name}: {added.output.strip()[-500:]}")
        await site.plasma(*self.command, "create", self.subject, "--owner", _USER)

    async def replicate(self, source: Site, destination: Site) -> None:
        options = "--deletes", "--s3-credentials", _credentials_file(destination)
        await source.plasma(*self.command, "replicate", self.subject, f"s3://{self.subject}", *options)

    async def rejoin(self, replacement: Site, promoted: Site) -> None:
        await self.replicate(replacement, promoted)
        await self.replicate(promoted, replacement)
        await self.rig.until(f"the bucket at site {replacement.name} is read-only", lambda: self.is_fenced(replacement))

    async def write(self, site: Site, key: int, value: int) -> bool:
        try:
            async with self._client(site, attempts=1, timeout_s=5) as s3:
                await s3.ask("PUT", S3Path(self.subject, str(key)), body_of(str(value), _MOST_BYTES))
        except S3Failed:
            return False
        return True

    async def read(self, site: Site) -> dict[int, int]:
        """Return the lab's keys. The copies that a conflict leaves have other names, and only `compare` checks them."""
        values: dict[int, int] = {}
        with reported_as(WaitTimeout, f"the objects at site {site.name} cannot be read", S3Failed):
            async with self._client(site, attempts=3, timeout_s=60) as s3:
                names = [name for name in await s3.names(S3Path(self.subject)) if name.isdecimal()]
                for start in range(0, len(names), _READERS):
                    batch = names[start : start + _READERS]
                    bodies = await asyncio.gather(*(s3.ask("GET", S3Path(self.subject, name)) for name in batch))
                    values |= {int(name): _value_of(body) for name, body in zip(batch, bodies, strict=True)}
        return values

    async def is_fenced(self, site: Site) -> bool:
        return (
            '"role": "following"' in (await site.run(*self.command, "replication", self.subject, "-o", "json")).output
        )

    def _client(self, site: Site, *, attempts: int, timeout_s: float) -> S3Client:
        account = S3Account(endpoint=site.lab_url(OBJECTS_PORT), access_key=_USER, secret_key=self._secrets[site.name])
        return S3Client(account, attempts=attempts, timeout_s=timeout_s, internal=client_tls(ca=site.ca))


def _credentials_file(site: Site) -> Path:
    return site.directory / "s3.ini"


def _value_of(body: bytes) -> int:
    text = body.partition(b"\n")[0].decode(errors="replace")
    return int(text) if text.isdecimal() and body == body_of(text, _MOST_BYTES) else _ALTERED
