"""Gives every request that has changed something an entry in the task history.

A request that has started no task, and whose change the service layer has not described, is described by its route. So
a new route needs no code for its entry.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qs

from litestar.enums import ScopeType
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp, Message, Receive, Scope, Send

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, ClientError
from plasmacloud.common.tasks.changes import note_change, record_changes
from plasmacloud.identity.projects import qualify
from plasmacloud.identity.request_notes import RequestNotes, current_notes, taking_notes
from plasmacloud.vmc.model.records import VMS, VmSpec

_SUBJECT_TYPES: Final = {
    "vms": "vm",
    "images": "image",
    "hosts": "host",
    "pools": "pool",
    "quotas": "quota",
    "s3": "bucket",
    "flaredb": "tenant",
    "backup": "backup",
    "snapshot": "backup",
}
"""The first word of a route's path gives the subject's type, which decides who sees the entry."""
_NOT_BY_ROUTE: Final = ("put_vm", "accept_site")
"""The first is in the history only if it finds a difference. The second is the other site's part of a pairing."""
_READ_S: Final = 1.0


async def record_request(
    client: Client, notes: RequestNotes, handler: HTTPRouteHandler, path: str, in_path: Mapping[str, str]
) -> None:
    """Add a successful request to the history, unless it was a dry run. This never fails."""
    if not (notes.is_in_history or notes.dry_run or handler.handler_name in _NOT_BY_ROUTE):
        subject_type, subject = _subject_of(path.split("/")[2], in_path, notes)
        summary, spec = handler.summary or "", None
        if subject_type == "vm":
            with contextlib.suppress(ClientError, TimeoutError):
                async with asyncio.timeout(_READ_S):
                    spec = decode_or_none((await client.get(VMS + subject)).first, VmSpec)
        text = ": ".join([summary[:1].lower() + summary[1:], *(it for it in in_path.values() if it != subject)])
        note_change(handler.handler_name.replace("_", "-"), subject, subject_type, text, spec.uuid if spec else "")
    await record_changes(client, notes)


def _subject_of(resource: str, in_path: Mapping[str, str], notes: RequestNotes) -> tuple[str, str]:
    if resource not in ("vms", "images"):
        for check in notes.checks:  # The path does not name the VM, but a permission on it was needed.
            action, _, target = check.partition(" ")
            project, _, name = target.partition("/")
            if action.startswith("vm.") and name and resource in ("trash", "tasks"):
                return "vm", qualify(name, project)
    subject_type = _SUBJECT_TYPES.get(resource.partition("-")[0], "cluster")
    subject = next(iter(in_path.values()), "")
    if subject:
        return subject_type, subject
    return "cluster" if subject_type in ("vm", "image") else subject_type, resource


def _is_dry_run(scope: Scope, handler: HTTPRouteHandler) -> bool:
    """Return whether a request was a dry run. A route without that parameter ignores it, and makes its change."""
    value = parse_qs(scope["query_string"].decode("latin-1")).get("dry_run", [""])[0]
    return value.lower() in ("true", "1") and "dry_run" in handler.parsed_fn_signature.parameters


class RecordedChanges:
    """Middleware that writes a request's changes to the history before it is answered."""

    def __init__(self, app: ASGIApp, client: Client) -> None:
        self._app = app
        self._client = client

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != ScopeType.HTTP or scope["method"] in ("GET", "HEAD", "OPTIONS"):
            await self._app(scope, receive, send)
            return
        notes, path = current_notes(), scope["path"]
        notes.key = dict(scope["headers"]).get(b"idempotency-key", b"").decode("latin-1")

        async def send_recorded(message: Message) -> None:
            if message["type"] == "http.response.start":
                handler = scope.get("route_handler")
                if (
                    message["status"] < 300
                    and isinstance(handler, HTTPRouteHandler)
                    and not _is_dry_run(scope, handler)
                ):
                    await record_request(self._client, notes, handler, path, scope["path_params"])
                else:  # It may have failed after a change.
                    await record_changes(self._client, notes)
            await send(message)

        with taking_notes(notes):
            await self._app(scope, receive, send_recorded)
