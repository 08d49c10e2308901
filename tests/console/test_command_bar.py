"""What the command bar does with a line."""

import pytest

from plasmacloud.console.server.commands import Reply, parse_command


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("", Reply(page="/")),
        ("plasma status", Reply(page="/")),
        ("vm list", Reply(page="/vms")),
        ("plasma vm show web1", Reply(page="/vms/web1")),
        ("host what-if", Reply(page="/hosts")),
        ("host what-if h1", Reply(page="/hosts/h1")),
        ("vm stop web1", Reply(method="POST", path="/v1/vms/web1/stop?wait=30s")),
        ("vm stop web1 --force", Reply(method="POST", path="/v1/vms/web1/stop?force=true&wait=30s")),
        ("vm migrate git --to h2", Reply(method="POST", path="/v1/vms/git/migrate?to=h2&wait=30s")),
        ("vm migrate git --to=h2", Reply(method="POST", path="/v1/vms/git/migrate?to=h2&wait=30s")),
        ("vm delete web1", Reply(method="DELETE", path="/v1/vms/web1?wait=30s")),
        (
            "vm launch ticker clock --memory 1GiB",
            Reply(
                method="PUT",
                path="/v1/vms/clock?wait=30s",
                body='{"image":"ticker","memory_mib":1024}',
                headers={"If-None-Match": "*"},
            ),
        ),
        (
            "host drain h1 --reason 'new memory'",
            Reply(method="POST", path="/v1/hosts/h1/drain", body='{"reason":"new memory"}'),
        ),
        (
            "host confirm-dead h1 --reason fire",
            Reply(
                method="POST",
                path="/v1/hosts/h1/confirm-dead",
                body='{"operator":"anonymous console user","reason":"fire"}',
            ),
        ),
        ("host undrain h1", Reply(method="POST", path="/v1/hosts/h1/undrain")),
        ("vm stop ../hosts", Reply(method="POST", path="/v1/vms/..%2Fhosts/stop?wait=30s")),
        ("vm show 'a b'", Reply(page="/vms/a%20b")),
    ],
)
def test_what_a_browser_can_do(line: str, reply: Reply) -> None:
    assert parse_command(line) == reply


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("vm stop", "Expected exactly one name. See `plasma vm stop --help`."),
        ("vm stop a b", "Expected exactly one name. See `plasma vm stop --help`."),
        ("vm stop web1 --now", "The console does not support --now. See `plasma vm stop --help`."),
        ("vm launch ticker", "Expected an image and a name. See `plasma vm launch --help`."),
        ("vm launch ticker a --cpus many", "invalid literal for int"),
        ("host run --name h1", "`plasma host run --name h1` is not available in the console: run it in a terminal."),
        ("vm", "`plasma vm` is not available in the console: run it in a terminal."),
        ("vm show 'web", "Cannot parse the command: No closing quotation."),
    ],
)
def test_what_it_cannot_do_is_said_and_calls_nothing(line: str, says: str) -> None:
    reply = parse_command(line)
    assert says in reply.says
    assert (reply.method, reply.page) == ("", "")
