"""Audits the commands that change a cluster without an API route. The others are audited by their requests."""

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import click

from plasmacloud.base.errors import PlasmaError

if TYPE_CHECKING:
    from plasmacloud.cli.common.settings import Settings

AUDITED: Final = {
    "backup": "attach-disk prune restore-all restore-bucket restore-vm resume run verify",
    "cluster": "close leave monitoring token",
    "flaredb": "delete import",
    "flaredb tenant": "failback forward promote",
    "pool": "add",
    "s3": "heal rebuild",
    "s3 bucket": "demote failback promote replicate",
    "s3 user": "add create set",
    "s3 webhook": "add delete remove set",
}


@contextlib.contextmanager
def auditing(settings: "Settings", ctx: click.Context) -> Iterator[None]:
    """Audit the command if `AUDITED` lists it. Its options and URLs are left out, because they may hold secrets."""
    words = [str(ctx.info_name)]
    parent = ctx.parent
    while parent is not None and parent.parent is not None:
        words, parent = [str(parent.info_name), *words], parent.parent
    has_store = (settings.own_cluster or settings.endpoints_given) and not settings.user  # It must not prompt twice.
    if words[-1] not in AUDITED.get(" ".join(words[:-1]), "").split() or not has_store or ctx.params.get("dry_run"):
        yield
        return
    from plasmacloud.operations.api.local_audit import LocalChange

    given = (ctx.params.get(str(it.name)) for it in ctx.command.params if isinstance(it, click.Argument))
    values = (value for each in given for value in (each if isinstance(each, tuple) else (each,)))
    change = LocalChange(" ".join([*words, *(it for it in values if isinstance(it, str) and "://" not in it)]))
    with contextlib.suppress(PlasmaError):  # Some of them work without a quorum, and the others explain its loss.
        settings.run(change.begin)
    failure: BaseException | None = None
    try:
        yield
    except BaseException as error:
        failure = error
        raise
    finally:
        if change.intent:
            with contextlib.suppress(PlasmaError):  # A machine that has left the cluster has no access any more.
                settings.run(lambda client: change.finish(client, failure))
