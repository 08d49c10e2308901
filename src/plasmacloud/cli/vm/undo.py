"""What the commands have in common whose effect can be undone for a day."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.printable import without_commands
from plasmacloud.cli.common.confirmation import confirm, confirm_loss, seems_typed, should_ask

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.command import CloudSettings
    from plasmacloud.cli.common.cloud.interface import Cloud

T = TypeVar("T")

purge_option = click.option("--purge", is_flag=True, help="Delete it permanently instead of moving it to the trash.")
no_undo_option = click.option("--no-undo", is_flag=True, help="Do not keep the overwritten data in a snapshot.")


def confirm_undoable(
    settings: "CloudSettings", loss: "Callable[[Cloud], Awaitable[str]]", *, permanent: bool, yes: bool
) -> None:
    """Work like `confirm_loss`, but say that the loss can be undone unless it is ``permanent``."""
    if permanent:
        confirm_loss(settings, loss, yes=yes)
    elif should_ask(yes=yes) and (text := settings.run(loss)):
        confirm(without_commands(f"This deletes {text}. You can undo that for a day. Continue?"))


def asking_if_permanent(request: Callable[[bool], T], *, permanent: bool) -> T:
    """Call ``request(permanent)``. If the data cannot be kept, ask a person whether to go on, and refuse a script.

    ``--yes`` does not answer this question, because it has agreed only to something that can be undone.
    """
    from plasmacloud.base.problems import CANNOT_UNDO
    from plasmacloud.cli.common.cloud.transport import ApiRefused
    from plasmacloud.vmc.service.vms.errors import CannotUndo

    try:
        return request(permanent)
    except PlasmaError as error:
        is_refused = isinstance(error, CannotUndo) or (isinstance(error, ApiRefused) and error.kind == CANNOT_UNDO.name)
        if not (is_refused and seems_typed()):
            raise
        confirm(without_commands(f"Warning: {error}. Continue, and lose that data permanently?"))
    return request(True)
