"""Running the `plasma` command, in the test's process or in a process of its own.

Arguments may be paths or numbers. ``env`` changes the inherited environment, and the value None removes a variable.
"""

import asyncio
import json
import os
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

from click.testing import CliRunner

from plasmacloud.base.process import ManagedProcess, launch
from plasmacloud.cli.main import cli
from support.wait import DEADLINE_S

PLASMA = [sys.executable, "-m", "plasmacloud"]


def invoke(*args, input=None, env=None):
    """Run a command in this process and return click's `Result`.

    This replaces the process's standard streams and environment meanwhile, so only one thread may call it at a time.
    """

    def run():
        variables = {name: None if value is None else str(value) for name, value in (env or {}).items()}
        return CliRunner().invoke(cli, list(map(str, args)), input=input, env=variables)

    if not _in_event_loop():
        return run()
    with ThreadPoolExecutor(1) as thread:  # The command needs an event loop of its own.
        return thread.submit(run).result()


def run_process(*args, env=None, **options):
    """Run a command as a process and return its `CompletedProcess`. Prefer `invoke`, which is much cheaper."""
    return run_program([*PLASMA, *map(str, args)], env=_environment(env), **options)


def run_program(argv, *, input=None, timeout=DEADLINE_S, text=True, **options):
    """Work like `subprocess.run` with captured output, but use the fork server if the program is ours."""
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    if input is not None:
        streams["stdin"] = subprocess.PIPE
    with launch(argv, text=text, **(streams | options)) as process:
        try:
            stdout, stderr = process.communicate(input, timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)


def start_process(*args, log_path, env=None, cwd=None):
    """Start a command in the background and return its `ManagedProcess`, which the caller must stop."""
    argv = [*PLASMA, *map(str, args)]
    process = ManagedProcess(log_path.stem, argv, log_path=log_path, env=_environment(env), cwd=cwd)
    process.start()
    return process


class Cli:
    """Runs commands in this process with fixed leading arguments and environment variables."""

    def __init__(self, *args, env=None):
        self.args, self.env = args, dict(env or {})

    def __call__(self, *args, input=None, env=None):
        """Run a command and return click's `Result`, whatever its exit code."""
        return invoke(*self.args, *args, input=input, env={**self.env, **(env or {})})

    def ok(self, *args, **options):
        """Run a command that must succeed, and return its standard output."""
        result = self(*args, **options)
        assert result.exit_code == 0, _describe(args, result)
        return result.stdout

    def json(self, *args, **options):
        """Run a command that must succeed with ``-o json``, and return the parsed output."""
        return json.loads(self.ok(*args, "-o", "json", **options))

    def fails(self, *args, exit_code=None, **options):
        """Run a command that must fail without crashing, and return its standard error."""
        result = self(*args, **options)
        assert isinstance(result.exception, SystemExit), _describe(args, result)
        assert exit_code in (None, result.exit_code), _describe(args, result)
        return result.stderr


def _in_event_loop():
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _environment(changes):
    return {name: str(value) for name, value in {**os.environ, **(changes or {})}.items() if value is not None}


def _describe(args, result):
    text = f"plasma {' '.join(map(str, args))} exited with {result.exit_code}:\n{result.output}"
    if isinstance(result.exception, Exception):
        text += "".join(traceback.format_exception(result.exception))
    return text
