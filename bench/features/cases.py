"""The vocabulary in which areas declare their cases: one function for each interface.

A text may contain the ``$names`` of `System.values`. A request is sent several times, with ``$i`` counting from 0, and
the first one is not timed. A command runs once, in the system's directory.
"""

import asyncio
import hashlib
import json
import shlex
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, TypedDict, Unpack
from urllib.parse import urlsplit

from bench.features.system import System
from bench.harness import BenchError
from plasmacloud.common.s3_protocol.signing import TIME_FORMAT, Signer

CLI: Final = "CLI"
PLASMA: Final = str(Path(sys.executable).with_name("plasma"))
WRITES: Final = 3
"""How often a request that changes something is timed."""
READS: Final = 30
"""How often any other request is timed at most, in each of three batches."""
_COMMAND_S: Final = 300

Action = Callable[[System], Awaitable[str]]


@dataclass(frozen=True, eq=False)
class Case:
    """One operation. ``action`` returns its output, which must match the regular expression ``expect``.

    The named groups of ``expect`` become `System.values`. A case without an ``interface`` only prepares later ones.
    """

    interface: str
    text: str
    action: Action
    repeats: int = 0
    beside: "Reference | None" = None
    expect: str = ""
    title: str = ""


@dataclass(frozen=True)
class Reference:
    """What a case is compared with. A peer is another product, and needs its ``program``; a floor is the least work.

    Without a ``case`` of its own, a peer gets the same request. A case is measured only once, however many share it.
    """

    name: str
    case: Case | None = None
    program: str = ""


class Options(TypedDict, total=False):
    """The fields of `Case` that a declaration may set."""

    beside: Reference
    expect: str
    title: str


Stage = Callable[[Path, int], AbstractAsyncContextManager[System]]
"""Starts a system in a directory, for a scale. The areas of one stage share it."""


@dataclass(frozen=True)
class Area:
    """Cases that run in order on a stage, with ``size`` times the scale of ``unit`` as ``$size``.

    ``floors`` has the reference of each interface, for the cases that name none or whose peer is not installed.
    """

    stage: Stage
    size: int
    unit: str
    cases: Sequence[Case]
    floors: Mapping[str, Reference] = field(default_factory=dict)


def untimed(case: Case) -> Case:
    return replace(case, interface="", repeats=0)


def prepare(action: Callable[[System], Awaitable[object]]) -> Case:
    """Return an untimed case that runs a function."""

    async def run(system: System) -> str:
        return str(await action(system))

    return Case("", action.__name__, run)


def write(name: str, content: str) -> Case:
    """Return an untimed case that writes a file."""

    async def write_file(system: System) -> None:
        (system.directory / name).write_text(system.expand(content))

    return prepare(write_file)


def cli(text: str, *, exits: Sequence[int] = (0,), login: bool = False, **options: Unpack[Options]) -> Case:
    """Return a `plasma` command of a machine's root user, or of a logged-in user on another computer."""

    async def run(system: System) -> str:
        away = {"PLASMA_SERVER_CONFIG": "none.toml", "XDG_CONFIG_HOME": str(system.directory / "laptop")}
        return await _execute(system, [PLASMA, *shlex.split(system.expand(text))], exits, away if login else {})

    return Case(f"{CLI}, login" if login else CLI, text, run, **options)


def shell(text: str) -> Case:
    """Return a shell command, as the case of a peer or a floor."""

    async def run(system: System) -> str:
        return await _execute(system, ["sh", "-ec", system.expand(text)], (0,), {})

    return Case("shell", text, run)


async def _execute(system: System, argv: Sequence[str], exits: Sequence[int], more: Mapping[str, str]) -> str:
    done = await asyncio.to_thread(
        subprocess.run,
        argv,
        cwd=system.directory,
        env={**system.environment, **more},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=_COMMAND_S,
    )
    output = (done.stdout + done.stderr).decode(errors="replace")
    has_crashed = done.returncode and b"Traceback (most recent call last)" in done.stderr  # Python exits with 1, too.
    if done.returncode not in exits or has_crashed:
        raise BenchError(f"exit status {done.returncode}: {output[-400:]}")
    return output


def _http(interface: str, server: str, text: str, body: object, options: Options) -> Case:
    method, _, path = text.partition(" ")

    async def run(system: System) -> str:
        headers = {"content-type": "application/json"}
        if token := system.values.get("token"):
            headers["authorization"] = f"Bearer {token}"
        data = None if body is None else system.expand(json.dumps(body))
        return await send(system, method, system.expand(f"${server}{path}"), data, headers)

    return Case(interface, text, run, READS if method == "GET" else WRITES, **options)


async def send(system: System, method: str, url: str, data: str | bytes | None, headers: Mapping[str, str]) -> str:
    """Send an HTTP request, and return the body of its answer. Raises `BenchError` unless it succeeds."""
    async with system.http.request(method, url, data=data, headers=headers, allow_redirects=False) as answer:
        if answer.content_type == "application/octet-stream":  # Keeping a disk costs more than the server's work.
            body = f"{sum([len(part) async for part in answer.content.iter_any()])} bytes"
        else:
            body = (await answer.read()).decode("latin-1")
    if answer.status >= 300:
        raise BenchError(f"status {answer.status}: {body[:400]}")
    return body


def api(text: str, body: object = None, **options: Unpack[Options]) -> Case:
    """Return a request to the VM API, such as ``GET /v1/vms``."""
    return _http("HTTP", "api", text, body, options)


def iam(text: str, body: object = None, **options: Unpack[Options]) -> Case:
    """Return a request to the IAM API."""
    return _http("HTTP", "iam", text, body, options)


def console(text: str, body: object = None, **options: Unpack[Options]) -> Case:
    """Return a request to the console's server."""
    return _http("console", "console", text, body, options)


def promql(text: str, **options: Unpack[Options]) -> Case:
    """Return a read of Prometheus' HTTP API, given without ``/api/v1/``."""
    return _http("PromQL", "metrics", f"GET /api/v1/{text}", None, options)


def ec2(text: str, **options: Unpack[Options]) -> Case:
    """Return a request of EC2's query API: an action and its parameters, separated by spaces."""

    async def run(system: System) -> str:
        values, body = system.values, "Version=2016-11-15&Action=" + system.expand(text).replace(" ", "&")
        now = time.strftime(TIME_FORMAT, time.gmtime())
        headers = {
            "host": urlsplit(values["api"]).netloc,
            "content-type": "application/x-www-form-urlencoded",
            "x-amz-date": now,
            "x-amz-content-sha256": hashlib.sha256(body.encode()).hexdigest(),
        }
        signer = Signer(values["secret_key"], now, f"{now[:8]}/us-east-1/ec2/aws4_request")
        headers["authorization"] = signer.authorization(values["access_key"], "POST", "/ec2", headers)
        return await send(system, "POST", f"{values['api']}/ec2", body, headers)

    return Case("EC2", text, run, READS if text.startswith("Describe") else WRITES, **options)


def command_floor(name: str, case: Case) -> Reference:
    """Return a floor that is a command. It is repeated, because many rows are divided by it."""
    return Reference(name, replace(case, repeats=WRITES))
