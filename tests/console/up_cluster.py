"""The cluster of `plasma up --vms`, with a browser in front and independent views of QEMU and the pool.

A test compares what a page says with these views, and not with the API that the page was rendered from.
"""

import contextlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from console_browser import ADMIN, PASSWORD, WAIT_MS, ConsoleBrowser
from playwright.sync_api import Browser, expect

from plasmacloud.base.process_tree import family, relations
from support.browser import chromium, find_chromium
from support.cli import Cli
from support.cloud import require_namespaces, require_qemu
from support.up import Up
from support.wait import DEADLINE_S, wait_until

_LOG_TAIL = 1000


class UpCluster(ConsoleBrowser):
    """The hosts h1, h2 and h3, each with a store member, a storage server and the backup role.

    ``plasma`` is the command line of the cluster's root user, and ``admin`` that of `ADMIN` after `plasma login`.
    ``up.cut_power(host)`` kills a machine, which then reboots.
    """

    def __init__(self, directory: Path, up: Up, browser: Browser) -> None:
        self.directory, self.up, self.browser = directory, up, browser
        self.facts = up.ready()
        self.url = self.facts["page"]
        self.script_errors = []
        self.plasma = Cli(*up.plasma.args, env={"XDG_CONFIG_HOME": directory / "no-login"})
        self.plasma.ok("iam", "init", ADMIN, "--new-password-file", "-", input=PASSWORD)
        self.admin = self.login(ADMIN)

    def login(self, user: str) -> Cli:
        """Return the command line of a user's laptop, which knows only the API."""
        cli = Cli("--timeout", f"{DEADLINE_S:g}s", env={"XDG_CONFIG_HOME": self.directory / f"home-{user}"})
        cli.ok("login", user, "--server", self.facts["iam"], "--api", self.url, "--password-file", "-", input=PASSWORD)
        return cli

    def add_user(self, name: str, role: str = "", project: str = "") -> None:
        """Create a user with `PASSWORD`, and optionally with one role."""
        self.admin.ok("iam", "user", "create", name, "--new-password-file", "-", input=PASSWORD)
        if role:
            self.admin.ok("iam", "bind", name, role, project)

    def qemus(self, vm: str) -> dict[str, list[str]]:
        """Return the command line of each running QEMU of a VM, by host."""
        processes, found = relations(), {}
        for pid in family(self.up.process.pid, processes):
            with contextlib.suppress(OSError):
                argv = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
                if any(re.fullmatch(rf"guest={re.escape(vm)}\.g\d+", word) for word in argv):
                    directory = Path(f"/proc/{pid}/cwd").readlink()
                    found[directory.relative_to(self.up.data).parts[0]] = argv
        return found

    def qemu_option(self, vm: str, option: str) -> str:
        """Return the value of an option, such as ``-m``, with which a VM's only QEMU was started."""
        (argv,) = self.qemus(vm).values()
        return argv[argv.index(option) + 1]

    def replicas(self, vm: str) -> list[Path]:
        """Return the disk files that the storage servers hold for a VM's name."""
        return sorted(self.up.data.glob(f"h?/pool/disks/{vm}-*.raw"))

    def wait_until(self, condition: Callable[[], Any], what: str) -> Any:
        """Wait like `support.wait.wait_until`, and show the servers' logs on failure."""
        return wait_until(condition, what, explain=self.explain)

    def explain(self) -> str:
        logs = sorted([*self.up.data.glob("*.log"), *self.up.data.glob("h?/server/log/*.log")])
        return "\n".join(f"--- {log}\n{log.read_text(errors='replace')[-_LOG_TAIL:]}" for log in logs)


@contextlib.contextmanager
def up_cluster(directory: Path, *flags: str, browser: Browser | None = None) -> Iterator[UpCluster]:
    """Run `plasma up --vms --iam` with further flags, such as ``--s3``. Skip the test where it cannot run.

    A second cluster takes the ``browser`` of the first, because a thread can drive only one.
    """
    if find_chromium() is None:
        pytest.skip("there is no Chromium here (Debian: chromium)")
    require_qemu()
    require_namespaces()
    directory.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        up = stack.enter_context(Up(directory, "--vms", "--iam", "--sign-in", *flags))
        expect.set_options(timeout=WAIT_MS)
        cluster = UpCluster(directory, up, browser or stack.enter_context(chromium()))
        cluster.wait_until(
            lambda: [each["state"] for each in cluster.plasma.json("host", "list")] == ["ready"] * 3, "three hosts"
        )
        yield cluster
