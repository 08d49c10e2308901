"""All commands use the same verbs, consent flag and time format."""

import functools
import re
import time

import click
import pytest

from plasmacloud.cli.common.auditing import AUDITED, AUDITED_ON_MACHINES
from plasmacloud.cli.common.output import format_time
from plasmacloud.cli.main import cli

LIKE_ETCDCTL = ("kv", "chainfire")
SYNONYMS = {
    *("ls", "get", "describe", "info", "new", "make", "launch", "put", "update", "edit", "change", "modify"),
    *("del", "rm", "destroy", "drop", "forget", "revoke", "unset"),
}
MEMBERSHIPS = {"vm nic", "vm key", "vm password", "pool", "host", "cluster zone", "cluster store", "s3"}
"""The groups in which something joins or leaves, and no data is deleted."""
WITHOUT_ROUTE = {
    "it reads the hardware of this machine": "host devices",
    "servers": r".*serve|server|up|notify|host (run|agent|switch|gateway|take-over)",
    "clients of an API that audits them": r"log(in|out)|whoami|(token|iam|audit|ha) .*",
    "readers": r"(kv|chainfire|cluster store).* (get|watch|list|show|status|members)|"
    r"s3 webhook list|flaredb (query|sql|export)",
    "holders of a lease": r"lock|kv lease keep-alive",
    "writers of files": r"backup (copy|key|fetch)|flaredb salvage|"
    r"chainfire (snapshot \w+|recover)|pki .*|drive replaced",
    "steps during which the store may be down": r"cluster (init|join|set-address|shutdown|start|upgrade.*)|upgrade",
    "tools": r"(lab|sim) .*|election schema|completion|version|vm destroy",
}
"""The commands that have neither ``--api`` nor an entry in the tables of `auditing`."""


def walk(group, path=""):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from walk(command, f"{path} {name}".strip())
        else:
            yield (path, name), command


COMMANDS = dict(walk(cli))
VISIBLE = {key: it for key, it in COMMANDS.items() if not it.hidden and not key[0].startswith(LIKE_ETCDCTL)}


def find(*path):
    return functools.reduce(lambda group, name: group.get_command(click.Context(group), name), path, cli)


def flags(command):
    return {flag for it in command.params if isinstance(it, click.Option) and not it.hidden for flag in it.opts}


def test_visible_commands_use_the_common_verbs_and_consent_flag():
    assert [key for key in VISIBLE if key[1] in SYNONYMS] == []
    assert {group for group, verb in VISIBLE if verb in ("add", "remove")} == MEMBERSHIPS
    assert [key for key, it in VISIBLE.items() if flags(it) & {"--confirm", "--assume-yes", "--no-prompt"}] == []


def test_only_the_commands_that_the_product_starts_and_one_refusal_are_hidden():
    hidden = {" ".join(key).strip() for key, it in COMMANDS.items() if it.hidden}
    assert hidden == {
        "cluster serve",
        "host agent",
        "host switch",
        "host gateway",
        "host take-over",
        "upgrade",
        "vm destroy",
    }


def test_help_begins_with_daily_commands_and_omits_supervised_servers(plasma):
    listed = re.findall(r"(?m)^  (\S+)", plasma.ok("vm", "--help").partition("Commands:")[2])
    assert listed[:5] == ["list", "show", "create", "start", "stop"]
    assert "serve" not in listed


def test_the_first_help_fits_on_a_screen_and_all_lists_every_command(plasma):
    assert len(plasma.ok("--help").splitlines()) <= 50
    assert plasma.ok("--all") == plasma.ok("--help", "--all") == plasma.ok("--all", "-h")
    listed = re.findall(r"(?m)^    (\w+)  ", plasma.ok("--all").partition("Commands:")[2])
    assert {*listed} == {name for name in cli.list_commands(click.Context(cli)) if not find(name).hidden}
    assert "Exit codes" in plasma.ok("--all")


def test_every_command_that_waits_takes_its_limit_as_within():
    waiting = {key: it for key, it in VISIBLE.items() if flags(it) & {"--wait", "--no-wait"}}
    assert [key for key, it in waiting.items() if "--within" not in flags(it)] == []
    assert find("pool", "scrub").make_context("scrub", ["--within", "1m"]).params["wait_s"] == 60


def test_every_command_has_a_route_or_is_audited_or_has_a_reason_for_neither():
    tables = (*AUDITED.items(), *AUDITED_ON_MACHINES.items())
    audited = {(group, verb) for group, verbs in tables for verb in verbs.split()}
    assert all("--endpoints" in flags(COMMANDS[key]) for key in audited), "only `cluster_command` audits"
    others = [" ".join(key).strip() for key, it in COMMANDS.items() if key not in audited and "--api" not in flags(it)]
    assert [name for name in others if not re.fullmatch("|".join(WITHOUT_ROUTE.values()), name)] == []


@pytest.mark.parametrize(("zone", "clock"), [("JST-9", "09:00:00+09:00"), ("UTC", "00:00:00Z")])
def test_a_time_is_local_and_names_its_zone(monkeypatch, zone, clock):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", zone)
        time.tzset()
        text = format_time(0)
    time.tzset()
    assert text == f"1970-01-01 {clock}"
