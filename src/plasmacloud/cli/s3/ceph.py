"""`plasma s3 --ceph FILE`: the commands for users and buckets, against Ceph's gateway."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

import click

from plasmacloud.base.errors import ConfigError

if TYPE_CHECKING:
    from plasmacloud.common.s3_protocol.accounts import S3Account
    from plasmacloud.common.s3_protocol.ceph import CephGateway

T = TypeVar("T")
FILE_KEY: Final = "plasma.s3.ceph"


def ceph_account() -> "S3Account | None":
    """None: the command is for LightningStor. Raises `ConfigError`."""
    from plasmacloud.common.s3_protocol.accounts import find_account

    file = click.get_current_context().meta.get(FILE_KEY)
    return None if file is None else find_account(file)


def not_for_ceph(what: str, instead: str) -> None:
    """Raises `ConfigError` if the command is for Ceph."""
    if click.get_current_context().meta.get(FILE_KEY) is not None:
        raise ConfigError(f"with --ceph there is no {what}", hint=f"use {instead}")


def on_ceph(account: "S3Account", work: "Callable[[CephGateway], Awaitable[T]]") -> T:
    """Raises `PlasmaError`."""
    import asyncio

    from plasmacloud.common.s3_protocol.ceph import CephGateway
    from plasmacloud.common.s3_protocol.client import S3Client

    async def main() -> T:
        async with S3Client(account) as client:
            return await work(CephGateway(client))

    return asyncio.run(main())
