"""The commands of the tutorial, run in order on the cluster that it starts."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from plasmacloud.guests import linux
from support.cloud import cloud_timeout, require_namespaces, require_qemu
from support.up import Up
from support.wait import wait_until

PAGE = Path(__file__).parents[2] / "docs" / "start" / "tutorial.md"


@pytest.mark.release("scenarios")
@cloud_timeout
def test_the_tutorial_works_as_written(tmp_path, monkeypatch):
    require_qemu()
    require_namespaces()
    if not linux.cached_image():
        pytest.skip("the Linux guest cannot be built here; ./dev test builds it on Debian")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))  # A new user has no image yet.
    commands = "".join(re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL))
    start, _export, launch, commits, status, kill, show, boots = commands.splitlines()
    assert (start, kill) == ("./dev up --vms", "kill -9 PID")

    def output_of(line, pattern):
        command, _, pipeline = line.removeprefix("./dev plasma ").partition("|")

        def matches():
            output = up.plasma(*shlex.split(command)).stdout
            if pipeline:
                output = subprocess.run(pipeline, shell=True, input=output, capture_output=True, text=True).stdout
            return re.findall(pattern, output)

        return wait_until(matches, f"{line} prints {pattern}", explain=lambda: up.messages)[-1]

    with Up(tmp_path, "--vms") as up:
        up.ready()
        host = output_of(launch, r"db1 is running on (\w+)")
        committed = int(output_of(commits, r"COMMIT (\d+) in boot 1\."))
        output_of(status, "Any one host may die")
        up.cut_power(host)
        assert output_of(show, rf"host lost +{host} +(h\d)") != host
        assert int(output_of(boots, r"BOOT 2 found transaction (\d+) of boot 1\.")) >= committed
