"""Takes single permissions away from the callers of a server that runs in the test's process."""

import contextlib
from fnmatch import fnmatch
from unittest import mock

from plasmacloud.identity import decisions, verifier

DENIAL = "the test denies this permission"
"""A refusal that contains this text was caused by `denied`, and not by another check."""


@contextlib.contextmanager
def denied(permission):
    """Deny ``ACTION NAME@PROJECT``, which is a shell pattern. The name is empty for a project as a whole.

    An actor from `Actor.of` is affected only if it is created inside the block.
    """
    real = decisions.decide

    def decide(directory, user, action, project, name=""):
        if fnmatch(f"{action} {name}@{project}", permission):
            return decisions.Decision(allowed=False, why=DENIAL)
        return real(directory, user, action, project, name)

    with mock.patch.object(decisions, "decide", decide), mock.patch.object(verifier, "decide", decide):
        yield
