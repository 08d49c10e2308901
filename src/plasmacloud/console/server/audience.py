"""Identifies for whom a page is rendered."""

from dataclasses import dataclass, field

from plasmacloud.common.http_api.guard import actor_of, caller_of
from plasmacloud.console.server.browser_sessions import WALL, cookies_of
from plasmacloud.console.server.responses import AnyRequest
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.verifier import Verifier


@dataclass(frozen=True)
class Audience:
    """A user and their chosen project. Equal audiences see equal pages for as long as ``directory`` is current."""

    identity: tuple[str, ...]
    reads_only: bool
    project: str
    actor: Actor = field(compare=False)
    directory: Directory | None = field(compare=False)


def audience_of(request: AnyRequest, verifier: Verifier | None, project: str) -> Audience:
    """Return the audience of a request. A project that the user cannot see selects all those that they can."""
    caller, actor = caller_of(request.scope), actor_of(request.scope)
    directory = verifier.directory if verifier is not None else None
    cookies = cookies_of(request.scope["headers"])
    is_known = directory is not None and project in directory.projects
    return Audience(
        identity=(caller.name, caller.token_id) if caller is not None else (),
        reads_only=bool(cookies.get(WALL)),
        project=project if is_known and actor.may_in("vm.read", project) else "",
        actor=actor,
        directory=directory,
    )
