"""The review of a restored store's access, before which no credential from the store works.

A restore undoes every revocation since its backup. Root can repeat those of users, roles, API tokens and S3 keys.
Nobody knows which logins had ended or which signing keys had been replaced, so the review ends and replaces them all.
"""

import functools
import secrets
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.base.store_keys import UNREVIEWED_ACCESS
from plasmacloud.client import Client
from plasmacloud.control.silence import REVIEW_COMMAND, is_silent
from plasmacloud.iam import plans, signing
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.plans import Plan
from plasmacloud.identity import records
from plasmacloud.identity.directory import Directory

_USERS_AT_ONCE: Final = 100


async def is_pending(client: Client) -> bool:
    """Return whether the store's credentials are suspended. Raises `ClientError`."""
    await is_silent(client)  # A store that was restored without `plasma` recognizes that here.
    return bool((await client.get(UNREVIEWED_ACCESS)).kvs)


async def disable_user(client: Client, name: str) -> None:
    """Disable a user with access to the store alone. Raises `IamError` and `ClientError`."""
    await change(
        client, REVIEW_COMMAND, f"disable user {name}", lambda now: plans.disable_user(now, name, disabled=True)
    )


async def accept(client: Client) -> None:
    """End all logins, and let the remaining credentials work again. It may be repeated. Raises `PlasmaError`."""
    directory = await read_now(client)
    if not directory.issuer:  # There are at most S3 keys, and no audit log.
        await client.delete(UNREVIEWED_ACCESS)
        return
    names = sorted(directory.users)
    for start in range(0, len(names), _USERS_AT_ONCE):
        plan = functools.partial(_end_logins, names[start : start + _USERS_AT_ONCE])
        await change(client, REVIEW_COMMAND, "end the logins from before the restore", plan)
    await change(client, REVIEW_COMMAND, "accept the restored access", _reopen)


def _end_logins(names: Sequence[str], directory: Directory) -> Plan:
    """Plan new epochs, which revoke the users' sessions, access tokens, sign-in links and S3 sessions."""
    users = (directory.users[name] for name in names if name in directory.users)
    return {records.USERS + it.name: msgspec.structs.replace(it, epoch=secrets.token_hex(8)) for it in users}


def _reopen(directory: Directory) -> Plan:
    return signing.replace(directory.keys, time.time()) | {UNREVIEWED_ACCESS: None}
