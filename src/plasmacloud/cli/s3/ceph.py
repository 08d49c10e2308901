"""`plasma s3 --ceph FILE`: runs the user and bucket commands against a Ceph RADOS Gateway."""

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
    """Return the account given with ``--ceph``, or None without that option. Raises `ConfigError`."""
    from plasmacloud.common.s3_protocol.accounts import find_account

    file = click.get_current_context().meta.get(FILE_KEY)
    return None if file is None else find_account(file)


def not_for_ceph(what: str, instead: str) -> None:
    """Raise `ConfigError` if ``--ceph`` was given, suggesting ``instead`` in place of ``what``."""
    if click.get_current_context().meta.get(FILE_KEY) is not None:
        raise ConfigError(f"{what} is not supported with --ceph", hint=f"use {instead}")


def on_ceph(account: "S3Account", work: "Callable[[CephGateway], Awaitable[T]]") -> T:
    """Run ``work`` against the Ceph gateway and return its result. Raises `PlasmaError`."""
    import asyncio

    from plasmacloud.common.s3_protocol.ceph import CephGateway
    from plasmacloud.common.s3_protocol.client import S3Client

    async def main() -> T:
        async with S3Client(account) as client:
            return await work(CephGateway(client))

    return asyncio.run(main())
