"""The consent that a request needs before it deletes stored data as a side effect.

The server decides what would be lost. The CLI and the console show that to the user, and then repeat the request.
"""

from typing import Annotated, Final

from litestar.params import QueryParameter

from plasmacloud.base.problems import Problem, ProblemKind

CONFIRMATION_REQUIRED: Final = ProblemKind("confirmation-required", 409, "The request would delete stored data")
Yes = Annotated[bool, QueryParameter(name="yes", description="Confirm a change that deletes stored data.")]


def confirmation_required(loss: str) -> Problem:
    """Return the refusal of a request that would delete ``loss``, such as "3 backups"."""
    return Problem(CONFIRMATION_REQUIRED, f"this change deletes {loss}", hint="to confirm that, add ?yes=true")
