"""The commands that need no server, beside the start of Python."""

import contextlib
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import aiohttp

from bench.features.cases import CLI, Area, cli, command_floor, prepare, shell
from bench.features.system import System
from plasmacloud.base import pki


@contextlib.asynccontextmanager
async def no_servers(directory: Path, _scale: int) -> AsyncIterator[System]:
    async with aiohttp.ClientSession() as http:
        yield System(directory, http, environment=os.environ)


async def issue_certificates(system: System) -> None:
    folder = system.directory / "pki"
    for name in (f"m{number}" for number in range(int(system.values["size"]))):
        pki.install(folder, name, pki.sign_request(folder, pki.request_certificate(folder, name), [name]))


AREA: Final = Area(
    no_servers,
    5,
    "certificates",
    (
        cli("--help"),
        cli("version"),
        cli("completion bash"),
        cli("pki init pki"),
        prepare(issue_certificates),
        cli("pki issue n1 --dir pki --host 192.0.2.1"),
        cli("pki renew pki/n1.crt --dir pki"),
        cli("pki extend-ca --dir pki"),
        cli("pki list --dir pki"),
        cli("backup key backup.key"),
        cli("election schema --role app"),
        cli("lab list"),
        cli("lab init target.toml --example redis"),
    ),
    {CLI: command_floor("Python with click", shell(f"exec {sys.executable} -c 'import click'"))},
)
