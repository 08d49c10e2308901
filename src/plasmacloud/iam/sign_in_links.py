"""Single-use links that sign a browser in to the console. Creating one requires write access to the store.

The secret is in the URL's fragment, which browsers send neither to servers nor in the Referer header.
"""

import math
import time
from typing import Final

import msgspec

from plasmacloud.client import Client, Txn, delete, value
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.plans import IamError, LoginRefused, NotFound
from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.records import SignInLink, User

LIFETIME_S: Final = 3600.0


async def create_sign_in_link(client: Client, name: str, console_url: str, lifetime_s: float = LIFETIME_S) -> str:
    """Return a link that signs ``name`` in once, without a password or code. Raises `IamError` and `ClientError`."""
    user = (await read_now(client)).users.get(name)
    if user is None:
        raise NotFound(f"user {name} does not exist", hint="create the first administrator with: plasma iam init NAME")
    if user.machine or user.disabled:
        raise IamError(f"{name} is {'a service account' if user.machine else 'disabled'} and cannot sign in")
    await change(client, "plasma iam sign-in-link", f"create a sign-in link for {name}", lambda _: {})
    token = secret_tokens.make_token(secret_tokens.LINK)
    link = SignInLink(user=name, epoch=user.epoch, digest=token.digest, expires_s=time.time() + lifetime_s)
    lease = await client.lease_grant(math.ceil(lifetime_s))
    await client.put(records.SIGN_IN_LINKS + token.id, msgspec.json.encode(link), lease=lease.id)
    return f"{console_url.rstrip('/')}/login#{token}"


async def redeem(client: Client, text: str, now_s: float) -> str:
    """Consume the secret of a link, and return the user's name. Raises `LoginRefused` and `ClientError`."""
    token = secret_tokens.parse_token(text, secret_tokens.LINK)
    found = None if token is None else (await client.get(records.SIGN_IN_LINKS + token.id)).first
    if token is not None and found is not None:
        link = msgspec.json.decode(found.value, type=SignInLink)
        user = (await client.get(records.USERS + link.user)).first
        current = user is not None and msgspec.json.decode(user.value, type=User).epoch == link.epoch
        once = Txn().when(value(found.key) == found.value).then(delete(found.key))
        if token.fits(link.digest) and current and now_s < link.expires_s and (await client.txn(once)).succeeded:
            return link.user
    hint = "on a machine of the cluster, create another with: plasma iam sign-in-link NAME"
    raise LoginRefused("the sign-in link has expired or has already been used", hint=hint)
