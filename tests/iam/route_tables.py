"""The route tables of all HTTP APIs, read from the applications themselves."""

import functools
import inspect
import warnings
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import MagicMock

from litestar import Litestar
from litestar.exceptions import LitestarDeprecationWarning

from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.openapi import Operation, operations_of
from plasmacloud.console.server import app as console
from plasmacloud.election.server import http_app as election
from plasmacloud.iam.api import app as iam
from plasmacloud.identity.verifier import Verifier
from plasmacloud.operations.api import app as api

MAKERS: dict[str, Callable[..., Any]] = {
    "api": api.make_app,
    "iam": iam.make_app,
    "console": console.make_app,
    "election": election.make_app,
}


def applications(verifier: Verifier) -> dict[str, Litestar]:
    """Build each application with real guards. Its handlers cannot run, because their dependencies are mocks."""
    access = make_access(listen="127.0.0.1:1")
    service = MagicMock(config=MagicMock(listen=access.listen, token="", client_ca=None))
    real = {"verifier": verifier, "access": access, "service": service, "viewers": {}}
    found = {}
    for name, make in MAKERS.items():
        wanted = inspect.signature(make).parameters
        needed = [key for key, each in wanted.items() if each.default is each.empty or key in real]
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", LitestarDeprecationWarning)  # about Litestar 3, which we do not use
            app = make(**{key: real.get(key, MagicMock()) for key in needed})
        while not isinstance(app, Litestar):
            app = getattr(app, "_app", None) or app._pages
        found[name] = app
    return found


def operations(app: Litestar) -> Iterator[Operation]:
    """Yield the application's own routes, without those of its OpenAPI document."""
    return (each for each in operations_of(app) if not each.path.startswith("/schema"))


@functools.cache
def route_tables() -> dict[str, list[Operation]]:
    return {name: list(operations(app)) for name, app in applications(MagicMock()).items()}
