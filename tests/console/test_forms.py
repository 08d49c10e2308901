"""Each form's command is accepted by the real CLI, and its request by a route of the real API."""

import json
import re
import shlex
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock
from urllib.parse import parse_qs, urlsplit

import click
import msgspec
import pytest
from click.testing import CliRunner
from form_examples import EACH_FORM, IN_SHOP, SCENE, STORY, example, filled
from litestar import Litestar
from project_scenes import seen_by

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.validation import describe
from plasmacloud.cli.main import cli
from plasmacloud.common.http_api.access import make_access
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.forms.model import YES, Entry, Form, Kind
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.search import search
from plasmacloud.iam.api.app import make_app as make_iam_api
from plasmacloud.operations.api.app import make_app as make_api


@pytest.fixture(scope="module")
def apis() -> dict[str, Litestar]:
    access = make_access(listen="127.0.0.1:1")
    found: dict[str, Any] = {
        "": make_api(MagicMock(), MagicMock(), access),
        "/iam": make_iam_api(MagicMock(), MagicMock(), MagicMock(), access, MagicMock()),
    }
    for prefix in found:
        while not isinstance(found[prefix], Litestar):
            found[prefix] = found[prefix]._app
    return found


@EACH_FORM
def test_the_cli_accepts_the_equivalent_command(form: Form, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(click.Context, "invoke", lambda *_args, **_options: None)  # parse, and do nothing
    monkeypatch.chdir(tmp_path)
    for name in ("FILE", "other"):
        Path(name).write_text("#cloud-config\n")
    for completely in (True, False):
        command = filled(form, completely=completely).command()
        done = CliRunner().invoke(cli, shlex.split(command)[1:])
        assert done.exit_code == 0, f"{command}: {done.output}"


@EACH_FORM
@pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
def test_a_route_of_the_api_accepts_the_request(form: Form, apis: dict[str, Litestar]) -> None:
    for completely in (True, False):
        request = filled(form, completely=completely).request()
        url, prefix = urlsplit(request.path), "/iam" if request.path.startswith("/iam/") else ""
        handler = apis[prefix].asgi_router.handle_routing(url.path.removeprefix(prefix), request.method)[1]
        parameters = handler.parsed_fn_signature.parameters
        known = {getattr(each.kwarg_definition, "name", None) or name for name, each in parameters.items()}
        assert {*parse_qs(url.query), *request.headers} <= known
        assert bool(request.body) == ("data" in parameters)
        if request.body:
            msgspec.json.decode(request.body, type=parameters["data"].annotation)
        assert (
            form.action in (handler.opt["action"], "") or handler.opt["action"] == "identified" or "clone" in url.path
        )


@pytest.mark.parametrize(
    ("command", "values", "method", "path", "body"),
    [
        ("vm stop", {"name": "a?b#@shop"}, "POST", "/v1/vms/a%3Fb%23@shop/stop?wait=30s", None),
        (
            *("vm create", {"image": "ticker", "name": "new", "memory": "1GiB"}),
            *("POST", "/v1/vms", {"image": "ticker", "name": "new@shop", "memory_mib": 1024, "running": True}),
        ),
    ],
)
@pytest.mark.parametrize("scene", [IN_SHOP, seen_by(STORY, "owner")], ids=["chosen", "only"])
def test_forms_act_in_the_chosen_or_the_only_project(scene, command, values, method, path, body) -> None:
    request = Entry(FORMS[command], scene, values).request()
    assert (request.method, request.path, json.loads(request.body or "null")) == (method, path, body)


@pytest.mark.parametrize(
    ("command", "values", "message"),
    [
        ("vm create", {"image": "ticker"}, "Name is required"),
        ("vm create", {"image": "ticker", "name": "a", "cpus": "many"}, "vCPUs: 'many' is not a whole number"),
        ("vm create", {"image": "ticker", "name": "a", "memory": "1GB3"}, "Memory: '1GB3' is not a size"),
        ("vm snapshot delete", {"vm": "web", "name": ".."}, "'..' is not a valid name"),
        ("vm stop", {"name": "../hosts"}, "'../hosts' is not a valid name"),
    ],
)
def test_a_mistake_is_explained_and_sends_nothing(command: str, values: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        Entry(FORMS[command], SCENE, values).request()


def test_everything_that_deletes_or_overwrites_has_a_warning() -> None:
    warning = {command for command, form in FORMS.items() if form.warning}
    deleting = {command for command, form in FORMS.items() if form.route.startswith("DELETE")} - {"vm cdrom eject"}
    assert deleting | {"vm snapshot rollback", "host confirm-dead"} <= warning


@EACH_FORM
def test_the_search_finds_the_form_or_the_page_with_its_button(form: Form) -> None:
    found = [each for each in search(SCENE, form.command) if each.note == f"plasma {form.command}"]
    assert found, "its first words may be missing in `search._PAGES_OF_FORMS`"
    if found[0].page:
        assert draw(found[0].page, SCENE) is not None
    else:
        assert f'data-command="{form.command}"' in render_dialog(form, SCENE, found[0].values)


def test_an_edit_keeps_what_another_user_has_changed_meanwhile() -> None:
    opened = {"members": "web", "allow": "tcp/80\ntcp/25", "allow-out": "any"}  # Since then, icmp has replaced tcp/25.
    values = opened | {"name": "web@shop", "allow": "tcp/80\ntcp/25\nudp/53"}
    entry = Entry(FORMS["network group set"], SCENE, values, opened)
    assert entry.command() == "plasma network group set web@shop --allow udp/53"
    assert json.loads(entry.request().body) == {"add": {"allow": ["udp/53"]}}


@pytest.mark.parametrize("form", [it for it in FORMS.values() if it.current], ids=lambda it: it.command)
def test_an_edit_sends_only_the_field_that_the_user_has_changed(form: Form) -> None:
    subject = {each.name: example(form, each) for each in form.fields if each.kind is Kind.FIXED}
    opened = form.current(SCENE, subject)
    assert form.route.startswith("PATCH")
    assert json.loads(Entry(form, SCENE, {**opened, **subject}, opened).request().body) == {}
    for each in (each for each in form.fields if each.body and form.body is None):
        body = json.loads(
            Entry(form, SCENE, {**opened, **subject, each.name: example(form, each)}, opened).request().body
        )
        assert {*body.pop("add", ()), *body.pop("remove", ()), *body} <= {each.body}


def test_no_form_creates_with_a_request_that_replaces() -> None:
    creating = [form for form in FORMS.values() if form.command.split()[-1] in ("create", "add")]
    replacing = {it.command for it in creating if it.route.startswith("PUT") and "If-None-Match" not in it.headers}
    assert replacing == {"backup destination create"}, "only this PUT refuses to replace by itself"


def test_a_job_keeps_listing_a_vm_that_is_deleted() -> None:
    assert 'value="deleted" checked' in render_dialog(FORMS["backup job set"], SCENE, {"job": "shop"})


def test_a_password_is_never_part_of_a_command() -> None:
    for form in FORMS.values():
        secrets = {each.name: "hunter2" for each in form.fields if each.kind in (Kind.PASSWORD, Kind.DOCUMENT)}
        entry = filled(form, completely=False)
        assert "hunter2" not in Entry(form, SCENE, entry.values | secrets, entry.before).command()


def test_the_command_for_a_list_that_is_replaced_names_all_its_items() -> None:
    opened = filled(FORMS["vm set"], completely=False).values | {"dns": "192.0.2.1"}
    for servers, options in (("192.0.2.1\n192.0.2.2", "--dns 192.0.2.1 --dns 192.0.2.2"), ("", "--dns none")):
        entry = Entry(FORMS["vm set"], SCENE, opened | {"dns": servers}, opened)
        assert entry.command() == f"plasma vm set web@shop {options}"
        assert json.loads(entry.request().body) == {"dns": servers.split()}


def test_a_list_accepts_the_commas_with_which_pages_show_it_but_an_ssh_key_keeps_its_own() -> None:
    key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43 + " Ann, at work"
    entry = Entry(FORMS["vm create"], SCENE, {"image": "ticker", "name": "a", "tags": "db, eu\nold", "ssh_keys": key})
    body = json.loads(entry.request().body)
    assert (body["tags"], body["cloud_init"]["ssh_keys"]) == (["db", "eu", "old"], [key])


def test_a_comma_does_not_separate_a_firewall_rule_from_its_source() -> None:
    rule = "tcp/22, tcp/443 from 10.0.0.0/8"
    entry = Entry(FORMS["network group create"], SCENE, {"name": "web", "allow": rule, "allow-out": rule})
    assert entry.request().body.count(rule) == 2


def test_no_route_explains_a_constraint_with_a_regular_expression(apis: dict[str, Litestar]) -> None:
    for api in apis.values():
        for regex in re.findall(
            r'"pattern":("(?:[^"\\]|\\.)*")', msgspec.json.encode(api.openapi_schema.to_schema()).decode()
        ):
            allowed = describe(msgspec.inspect.StrType(pattern=json.loads(regex)))
            assert "matches" not in allowed, "declare it with `plasmacloud.base.validation.pattern`"


def test_a_token_never_expires_only_if_its_box_is_ticked() -> None:
    bodies = (Entry(FORMS["token create"], SCENE, values).request().body for values in ({}, {"no_expiry": YES}))
    assert [json.loads(body) for body in bodies] == [{}, {"lifetime_s": 0}]
