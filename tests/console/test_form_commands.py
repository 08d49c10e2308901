"""The real CLI runs the equivalent command of each form, and sends what the form sends.

Only the connection is replaced: it serves the records of a story, and ends the command at its first other request.
"""

import contextlib
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec
import pytest
from form_examples import EACH_FORM, SCENE, STORY, example, filled

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.cloud.api_connection import ApiConnection
from plasmacloud.cli.common.cloud.remote import RemoteCloud
from plasmacloud.cli.common.iam_session import IamClient
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.model import Entry, Form, Kind
from plasmacloud.operations.api.state import ClusterState, StateRecord
from support.cli import invoke

NEEDS_A_TERMINAL = {"iam user create", "iam user passwd", "backup destination delete"}
"""These commands ask for a password or a confirmation first."""
OTHER_SPELLING = {
    ("vm clone", "name"),
    ("host confirm-dead", "operator"),
    ("vm set", "tags"),
    ("quota set", "networks"),
}
"""The server completes the clone's project and knows the operator, and the CLI sends the items to add."""


class Sent(NamedTuple):
    route: str
    values: dict[str, Any]


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Sent]:
    requests, view = list[Sent](), STORY.cluster.store.view

    def send(_self: object, method: str, path: str, body: object = None, query: Any = None) -> None:
        values = json.loads(msgspec.json.encode(body))
        requests.append(Sent(f"{method} {unquote(path)}", (values if isinstance(values, dict) else {}) | (query or {})))
        raise PlasmaError("the request was sent")

    async def call(self: object, method: str, path: str, _kind: object, body: object = None, **options: Any) -> Any:
        if path != "/v1/state":
            send(self, method, path, body, options.get("query"))
        records = [StateRecord(key, kv.value, kv.create_revision, kv.mod_revision) for key, kv in view.items()]
        return ClusterState(records=records, complete=True)

    async def upload(self: object, path: str, _kind: object, _data: object, _size: int, query: Any) -> None:
        send(self, "PUT", path, None, query)

    mirror = contextlib.nullcontext(SimpleNamespace(view=view, revision=1))
    monkeypatch.setattr(ApiConnection, "call", call)
    monkeypatch.setattr(ApiConnection, "upload", upload)
    monkeypatch.setattr(RemoteCloud, "mirror", lambda *_, **__: mirror)
    monkeypatch.setattr(IamClient, "call", send)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Path("FILE").write_text("0" * 64)
    Path("other").write_bytes(bytes(510) + b"\x55\xaa")
    return requests


def variants(form: Form) -> Iterator[Entry]:
    """Yield the form with only the needed values, and then with each further value."""
    least = filled(form, completely=False)
    yield least
    for each in (each for each in form.fields if each.kind is not Kind.FIXED):
        yield Entry(form, SCENE, least.values | {each.name: example(form, each)}, least.before)


@EACH_FORM
def test_the_command_reaches_the_api_with_the_values_of_the_form(form: Form, sent: list[Sent]) -> None:
    secrets = {each.body or each.name for each in form.fields if each.kind in (Kind.PASSWORD, Kind.DOCUMENT)} | {
        "cloud_init"
    }
    outputs = []
    for entry in variants(form):
        request, earlier = entry.request(), len(sent)
        done = invoke("--api", "http://127.0.0.1:1", *shlex.split(entry.command())[1:], input="secret\n" * 2)
        assert isinstance(done.exception, SystemExit), f"{entry.command()}: {done.exception!r}"
        outputs.append(f"{entry.command()}: {done.output}")
        url = urlsplit(request.path.removeprefix("/iam"))
        if len(sent) > earlier and sent[-1].route == f"{request.method} {unquote(url.path)}":
            for name, value in (json.loads(request.body or "{}") | dict(parse_qsl(url.query))).items():
                if name not in {*secrets, "wait"} and (form.command, name) not in OTHER_SPELLING:
                    assert same(sent[-1].values.get(name), value), f"{entry.command()}: {name} is {value!r}"
    assert sent or form.command in NEEDS_A_TERMINAL, outputs


def same(of_command: Any, of_form: Any) -> bool:
    """Compare two values. A query has only text, and a command may spell out what the form omits."""
    if isinstance(of_form, dict):
        return all(same((of_command or {}).get(name), value) for name, value in of_form.items())
    return of_command == of_form or (of_command is True and of_form == "true")


def test_a_decimal_size_is_rounded_as_by_the_command(sent: list[Sent]) -> None:
    for command, values in (("vm create", {"image": "ticker", "name": "a"}), ("quota set", {"name": "shop"})):
        entry = Entry(FORMS[command], SCENE, values | {"memory": "100MB"})
        invoke("--api", "http://127.0.0.1:1", *shlex.split(entry.command())[1:])
        assert json.loads(entry.request().body)["memory_mib"] == sent[-1].values["memory_mib"]
