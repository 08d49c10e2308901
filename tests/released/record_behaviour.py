#!/usr/bin/env python3
"""At a release: run the script of `components/behaviour.py` with that release, on a cluster that it has stored.

    .venv/bin/python tests/released/record_behaviour.py VERSION COMPONENT    # writes behaviours/VERSION.json

The release comes from the Git history; see ``support/releases.py``. The component's archive needs a pool and a host.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

from archives import DATA, unpack
from components import behaviour, common, vms
from user_machine import PLASMA

from support.releases import released


def run_released(*words, env, **options):
    return subprocess.run([*PLASMA, *map(str, words)], env=os.environ | env, capture_output=True, text=True, **options)


def main(version, component):
    target, archive = behaviour.RECORDS / f"{version}.json", DATA / version / component
    if target.exists():
        raise SystemExit(f"{target} exists; the behaviour of a release is never recorded again")
    with (
        tempfile.TemporaryDirectory(prefix="behaviour-") as top,
        mock.patch.object(common, "run_process", run_released),
    ):
        common.forget_settings(Path(top, "home"))
        PLASMA[:] = [*released(version, Path(top, "release")), "-m", "plasmacloud"]
        cloud = common.Cloud(Path(top), Path.cwd(), version)
        unpack(archive, cloud.data, json.loads((archive / "expected.json").read_text())["files"])
        try:
            cloud.store()
            common.same(version, cloud.run("--version").split()[-1], ("the running release",))
            api = vms.start_vms(cloud, sorted(cloud.data.glob("pool*")), cloud.data / "h1")
            target.write_text(json.dumps(behaviour.run_script(cloud, api), indent=1, sort_keys=True) + "\n")
        finally:
            while cloud.started:
                cloud.stop(cloud.started[-1], clean=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
