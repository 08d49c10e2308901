"""The ``/v1/images`` routes: upload, list, share and delete disk images and ISO files."""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Any, Final

from litestar import Controller, Request, delete, get, patch, put
from litestar.exceptions import InternalServerException
from litestar.openapi.spec import OpenAPIFormat, OpenAPIMediaType, OpenAPIType, Operation, RequestBody, Schema
from litestar.params import QueryParameter
from litestar.types import Scope

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.problems import CONFLICT, INVALID, NOT_FOUND, STORE, Problem
from plasmacloud.base.validation import pattern
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import actor_of, lists, needs, require
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.service.image_sharing import set_shared
from plasmacloud.vmc.service.requests import image_requests
from plasmacloud.vmc.service.requests.image_requests import (
    DEFAULT_MAX_BYTES,
    ImageSettings,
    ImageUpload,
    ListedImage,
    UploadedImages,
)
from plasmacloud.vmc.service.visibility import in_project

_IDLE_S: Final = 60.0

Project = Annotated[str, QueryParameter(name="project", description="List only what this project can use.")]
_Pool = Annotated[str, QueryParameter(name="pool", min_length=1, description="The storage pool.")]
_AnyPool = Annotated[str, QueryParameter(name="pool", description="List only this pool.")]
_Sha256 = Annotated[
    str,
    QueryParameter(
        name="sha256",
        pattern=pattern("^([0-9A-Fa-f]{64})?$", "64 hexadecimal digits"),
        description="The expected checksum of the body.",
    ),
]
_Replace = Annotated[bool, QueryParameter(name="replace", description="Replace an image of the same name.")]
_DataDisk = Annotated[bool, QueryParameter(name="data_disk", description="Accept an image that cannot boot.")]
_NoCloudInit = Annotated[bool, QueryParameter(description="Give its VMs no cloud-init disk by default.")]
_MaxBytes = Annotated[int, QueryParameter(name="max_bytes", ge=1, description="The limit for each unpacked image.")]
_Force = Annotated[bool, QueryParameter(name="force", description="Delete it even if a new VM still needs it.")]


class StreamedOperation(Operation):
    """An operation whose handler streams the request body, which Litestar therefore cannot describe."""

    def __init__(self, **fields: Any) -> None:
        file = OpenAPIMediaType(schema=Schema(type=OpenAPIType.STRING, format=OpenAPIFormat.BINARY))
        body = RequestBody(content={"application/octet-stream": file}, required=True)
        super().__init__(**fields | {"request_body": body})


class ImageRoutes(Controller):
    """Routes for images."""

    path = "/v1/images"
    tags = ["images"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List images", responses=refusals(CONFLICT, STORE), opt=lists("image.read"))
    async def list_images(
        self, client: Client, pools: PoolAccess, scope: Scope, pool: _AnyPool = "", project: Project = ""
    ) -> list[ListedImage]:
        """Return the images of the caller's projects, and the shared ones, which all projects can launch."""
        actor = actor_of(scope)
        return [
            image
            for image in await image_requests.list_images(client, pool, pools.tls)
            if image.shared or (in_project(image.name, project) and actor.may("image.read", image.name))
        ]

    @put(
        "/{name:str}",
        status_code=200,
        summary="Upload an image",
        responses=refusals(NOT_FOUND, CONFLICT, STORE),
        opt=needs("image.put"),
        request_max_body_size=None,
        operation_class=StreamedOperation,
    )
    async def upload_image(
        self,
        request: Request[Any, Any, Any],
        name: str,
        client: Client,
        pools: PoolAccess,
        pool: _Pool = "default",
        sha256: _Sha256 = "",
        replace: _Replace = False,
        data_disk: _DataDisk = False,
        no_cloud_init: _NoCloudInit = False,
        max_bytes: _MaxBytes = DEFAULT_MAX_BYTES,
    ) -> UploadedImages:
        """Import the request body, and answer when the image can be launched. A broken upload leaves nothing behind.

        The body is a raw, qcow2, vmdk, vhdx, vdi or vhd image, an ISO file or an OVA, and may be compressed.
        """
        if replace:
            require(request.scope, "image.delete", name)
        upload = ImageUpload(
            name=name,
            pool=pool,
            size_bytes=request.content_length or 0,
            sha256=sha256,
            replace=replace,
            data_disk=data_disk,
            no_cloud_init=no_cloud_init,
            max_bytes=max_bytes,
        )
        return await image_requests.upload_image(client, upload, streamed_body(request), pools.tls)

    @patch(
        "/{name:str}",
        summary="Share an image, or make it private",
        responses=refusals(NOT_FOUND, CONFLICT, STORE),
        opt=needs("image.put"),
    )
    async def set_image(self, name: str, data: ImageSettings, client: Client, pool: _Pool = "default") -> ImageSettings:
        """Change who may use an image. Disks that were created from it are unaffected."""
        if isinstance(data.shared, bool):
            await set_shared(client, pool, name, shared=data.shared)
        return data

    @delete(
        "/{name:str}",
        summary="Delete an image",
        responses=refusals(NOT_FOUND, CONFLICT, STORE),
        opt=needs("image.delete"),
    )
    async def delete_image(
        self, name: str, client: Client, pools: PoolAccess, scope: Scope, pool: _Pool = "default", force: _Force = False
    ) -> None:
        """Delete an image. Disks that were created from it are unaffected."""
        await image_requests.delete_image(client, name, pool, pools.tls, force=force, actor=actor_of(scope))


def streamed_body(request: Request[Any, Any, Any]) -> AsyncIterator[bytes]:
    """Return the request body. A command that serves its own request passes the stream itself, which may be slow."""
    return request.scope["state"].get("upload") or _received_body(request)


class _Abandoned(Problem):
    """The sender has given up, so its task is cancelled rather than failed."""

    exit_code = ExitCode.INTERRUPTED


async def _received_body(request: Request[Any, Any, Any]) -> AsyncIterator[bytes]:
    """Yield the request body. Raises `Problem` if it stalls or is cut off, so that no partial image is accepted."""
    parts = request.stream()
    while True:
        try:
            async with asyncio.timeout(_IDLE_S):
                part = await anext(parts, None)
        except TimeoutError:
            raise Problem(INVALID, f"no data has arrived for {_IDLE_S:.0f} s") from None
        except InternalServerException:  # Litestar's report of a closed connection
            raise _Abandoned(INVALID, "the connection closed before the upload was complete") from None
        if part is None:
            return
        if part:
            yield part
