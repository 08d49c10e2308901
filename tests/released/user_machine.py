"""The means with which users open their data: `plasma`, HTTP and PostgreSQL."""

import functools
import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from plasmacloud.base.process import die_with_parent, free_ports, launch
from plasmacloud.postgres.privileges import find_usable

sys.path.append(str(Path(__file__).resolve().parents[1]))  # The scripts in this folder also run without pytest.
from support.cli import PLASMA, run_process
from support.wait import DEADLINE_S, wait_until

OPEN_S = DEADLINE_S
STEADY_ELECTION = ("--demote-after", "200s", "--session-timeout", "300s", "--quorum-lost-after", "200s")
"""Flags with which an election server keeps its role and its epoch however slow the machine is."""


class Wrong(Exception):
    """Not what was stored."""


class Machine:
    """A temporary folder, and the processes that were started for it."""

    def __init__(self, folder, checkout):
        self.folder, self.checkout, self.started = folder, checkout, []

    def start(self, name, command, **more):
        log = (self.folder / f"{name}.log").open("ab")
        process = launch(
            command,
            cwd=self.checkout,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            preexec_fn=functools.partial(die_with_parent, os.getpid()),
            start_new_session=True,  # Linux may divide the CPU by session, so servers that shared one would starve.
            **more,
        )
        log.close()
        process.log = Path(log.name)
        self.started.append(process)
        return process

    def serve(self, name, *flags):
        return self.start(name, [*PLASMA, "chainfire", "serve", "--name", name, *map(str, flags)])

    def plasma(self, *words, codes=(0,), env=None):
        """Run a command and return its output. Its exit status must be one of ``codes``."""
        done = run_process(*words, env=env, cwd=self.checkout)
        if done.returncode not in codes:
            said = " / ".join((done.stderr.strip() or done.stdout.strip()).splitlines()[-4:])
            raise Wrong(f"`plasma {' '.join(map(str, words[:3]))} …` ended with {done.returncode}: {said}")
        return done.stdout

    def stop(self, *processes, clean=True):
        """SIGTERM, by PID; a member has to leave in good order."""
        processes = processes or tuple(reversed(self.started))
        for process in processes:
            if process.poll() is None:
                process.terminate()
        for process in processes:
            try:
                process.wait(OPEN_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process in self.started:
                self.started.remove(process)
            if clean and process.returncode != 0:
                raise Wrong(f"{process.log.stem} ended with {process.returncode}: {last_words(process)}")


def last_words(process):
    return " / ".join(process.log.read_text(errors="replace").strip().splitlines()[-3:])


def request(url, body=None, tls=None, timeout=OPEN_S):
    """(status, JSON or text)"""
    data = None if body is None else json.dumps(body).encode()
    handlers = [urllib.request.ProxyHandler({}), *([urllib.request.HTTPSHandler(context=tls)] if tls else [])]
    asked = urllib.request.Request(url, data, {"content-type": "application/json"} if data else {})
    try:
        with urllib.request.build_opener(*handlers).open(asked, timeout=timeout) as answer:
            status, said = answer.status, answer.read()
    except urllib.error.HTTPError as error:
        status, said = error.code, error.read()
    try:
        return status, json.loads(said)
    except ValueError:
        return status, said.decode(errors="replace")


def ask(url, body, tls=None):
    """A call of the JSON gateway that must succeed."""
    status, said = request(url, body, tls)
    if status != 200:
        raise Wrong(f"{url.partition('://')[2]} answers {status}: {said}")
    return said


def wait_for(what, look, process=None, seconds=OPEN_S):
    """Return the first true result of ``look``. Fail at once if ``process`` exits meanwhile."""

    def condition():
        assert process is None or process.poll() is None, f"{what}: the process has exited: {last_words(process)}"
        return look()

    explain = process and functools.partial(last_words, process)
    return wait_until(condition, what, timeout=seconds, tolerate=(OSError, Wrong, KeyError), explain=explain)


def free_port():
    return free_ports(1)[0]


class Postgres:
    """A server of the test's own, on a free port of loopback."""

    def __init__(self, machine):
        self.programs, self.port, self.folder = (
            find_usable().directory,
            free_port(),
            machine.folder / "postgres",
        )
        self.folder.mkdir(mode=0o700)
        # PostgreSQL refuses to run as root; in a user namespace root is somebody else.
        self.as_other = ["unshare", "--user", "--map-user=1000", "--map-group=1000", "--"] if os.geteuid() == 0 else []
        made = subprocess.run(
            [
                *self.as_other,
                self.programs / "initdb",
                "-D",
                self.folder,
                "-U",
                "ha",
                "-A",
                "trust",
                "--no-sync",
                "--no-locale",
                "-E",
                "UTF8",
            ],
            capture_output=True,
            text=True,
            cwd="/",
        )
        if made.returncode:
            raise Wrong(f"initdb failed: {made.stderr.strip()[-300:]}")
        words = {
            "port": self.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": "",
            "fsync": "off",
            "dynamic_shared_memory_type": "mmap",
            "timezone": "UTC",
            "shared_buffers": "16MB",
        }
        flags = [word for name, value in words.items() for word in ("-c", f"{name}={value}")]
        self.process = machine.start(
            "postgresql", [*self.as_other, self.programs / "postgres", "-D", self.folder, *flags]
        )
        wait_for("PostgreSQL starts", lambda: self.sql("SELECT 1") == "1", self.process)

    def url(self, database="postgres"):
        return f"postgres://ha@127.0.0.1:{self.port}/{database}"

    def sql(self, text, database="postgres"):
        """What psql prints for a query, or a whole script."""
        done = subprocess.run(
            [self.programs / "psql", "-XqAt", "-v", "ON_ERROR_STOP=1", self.url(database)],
            input=text,
            capture_output=True,
            text=True,
            timeout=OPEN_S,
            env={**os.environ, "PGTZ": "UTC"},
        )
        if done.returncode:
            raise Wrong(f"PostgreSQL says {done.stderr.strip()[-300:]}")
        return done.stdout.strip()

    def stop(self, machine):
        self.process.send_signal(signal.SIGINT)  # "fast"
        self.process.wait(OPEN_S)
        machine.started.remove(self.process)
