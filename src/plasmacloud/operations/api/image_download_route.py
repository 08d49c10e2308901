"""The route that makes the server download an image."""

import re
import time
from collections.abc import AsyncIterator
from typing import Final

import msgspec
from litestar import post

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.base.units import format_size
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import needs, require
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.common.http_api.http_download import Download, download
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations.api.follower import Follower
from plasmacloud.operations.api.long_requests import LongRequest, following
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.images import verified
from plasmacloud.vmc.service.requests.image_requests import ImageUpload, UploadedImages, upload_image
from plasmacloud.vmc.storage.shared.images.protocol import ImageOutcomeUnknown, ImageRefused, check_image_name

_PROGRESS_EVERY_S: Final = 5.0


class ImageDownload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An HTTP or HTTPS URL, and the SHA-256 or SHA-512 of its file."""

    url: str
    checksum: str
    pool: str = "default"
    no_cloud_init: bool = False


@post(
    "/v1/images/{name:str}/download",
    status_code=200,
    summary="Import an image from a URL",
    responses=refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE),
    tags=["images"],
    opt=needs("cluster.admin"),
)
async def download_image(
    name: str, data: ImageDownload, client: Client, pools: PoolAccess, request: LongRequest
) -> UploadedImages:
    """Answer when the image can be launched. The server refuses its own addresses and link-local ones."""
    require(request.scope, "image.put", name)
    if not re.fullmatch(r"([0-9A-Fa-f]{64}){1,2}", data.checksum):
        raise ConfigError("the checksum must be a SHA-256 or a SHA-512, in hexadecimal digits")
    current_notes().details = parse_url(data.url).text.partition("?")[0]  # The query may have a signature.
    upload = ImageUpload(name=check_image_name(name), pool=data.pool or "default", no_cloud_init=data.no_cloud_init)
    async with following(request) as follower:
        try:
            async with download(data.url, guarded=True) as source:
                upload = msgspec.structs.replace(upload, size_bytes=source.size_bytes)
                return await upload_image(client, upload, verified(_parts(source, follower), data.checksum), pools.tls)
        except ImageOutcomeUnknown:
            raise
        except (HttpFailed, ImageRefused) as error:
            raise Problem(CONFLICT, f"{name} was not imported: {error}") from error


async def _parts(source: Download, follower: Follower) -> AsyncIterator[bytes]:
    done_bytes, told_s = 0, time.monotonic()
    async for part in source.parts():
        yield part
        done_bytes += len(part)
        if time.monotonic() > told_s + _PROGRESS_EVERY_S:
            told_s = time.monotonic()
            follower.say(f"downloaded {format_size(done_bytes)}")
