"""The commands of the tutorial, run in order on the cluster that it starts."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from test_up import free_port_base, running
from test_up_vms import ready, skip_unless_possible

from plasmacloud.guests import linux
from served_cluster import eventually

PAGE = Path(__file__).parents[2] / "docs" / "tutorial.md"
PLASMA = f"{sys.executable} -m plasmacloud"


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_the_tutorial_works_as_written(tmp_path):
    skip_unless_possible()
    if not linux.cached_image():
        pytest.skip("the Linux guest has not been built; ./dev test builds it on Debian")
    commands = "".join(re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)).replace("./dev plasma", PLASMA)
    start, _export, launch, commits, status, kill, show, boots = commands.splitlines()
    assert (start, kill) == ("./dev up --vms", "kill -9 PID")
    argv = [*PLASMA.split(), "up", "--vms", "-o", "json", "--data-dir", str(tmp_path / "data"), "--ready-timeout", "2m"]

    with running([*argv, "--port-base", str(free_port_base())], tmp_path) as up:
        cluster = ready(up, tmp_path)

        def output_of(command, pattern):
            def matches():
                environment = os.environ | {"PLASMA_ENDPOINTS": cluster["endpoints"]}
                done = subprocess.run(command, shell=True, env=environment, capture_output=True, text=True, timeout=120)
                return re.findall(pattern, done.stdout)

            return eventually(f"{command} prints {pattern}", matches, 120)[-1]

        host = output_of(launch, r"db1 is running on (\w+)")
        committed = int(output_of(commits, r"COMMIT (\d+) in boot 1\."))
        output_of(status, "Any one host may die")
        os.kill(next(each["pid"] for each in cluster["machines"] if each["name"] == host), signal.SIGKILL)
        assert output_of(show, rf"host lost +{host} +(h\d)") != host
        assert int(output_of(boots, r"BOOT 2 found transaction (\d+) of boot 1\.")) >= committed
