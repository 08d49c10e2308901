"""Runs test_s3.py of Ceph's s3-tests against one LightningStor server, and counts the results.

usage: .venv/bin/python tools/run_s3_tests.py CHECKOUT PYTHON [PYTEST_ARGUMENT...]

CHECKOUT is a clone of https://github.com/ceph/s3-tests, and PYTHON has its requirements and pytest-timeout. Everything
runs in a new network namespace with only a loopback interface. The results are left in CHECKOUT/results.xml.
"""

import base64
import collections
import configparser
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from xml.etree import ElementTree

from plasmacloud.base.process import ManagedProcess

PLASMA = [sys.executable, "-m", "plasmacloud"]
PORT = 8000


def configure(checkout: Path, scratch: Path) -> Path:
    """Create the suite's users, and return its configuration file."""
    config = configparser.RawConfigParser()
    config.read(checkout / "s3tests.conf.SAMPLE")
    config["DEFAULT"].update(host="127.0.0.1", port=str(PORT))
    for name in ("main", "alt", "tenant"):
        section = config[f"s3 {name}"]
        section.update(user_id=name, display_name=name)
        add = ["s3", "user", "create", name, "--access-key", section["access_key"], "--secret-file", "-"]
        subprocess.run([*PLASMA, *add], input=section["secret_key"].encode(), check=True, stdout=subprocess.DEVNULL)
    with (scratch / "s3tests.conf").open("w") as file:
        config.write(file)
    return scratch / "s3tests.conf"


def wait_until_ready() -> None:
    for _ in range(300):
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{PORT}/readyz", timeout=5).close()
        except OSError:
            time.sleep(0.2)
        else:
            return
    sys.exit("the server did not start")


def run(checkout: Path, python: str, arguments: list[str], scratch: Path) -> None:
    (scratch / "key").write_bytes(base64.b64encode(os.urandom(32)))
    s3 = ["s3", "serve", "--copies", "1", "--listen", f"127.0.0.1:{PORT}", "--encryption-key-file", f"{scratch}/key"]
    servers = [
        ManagedProcess(
            words[0], [*PLASMA, *words, "--name", "n1", "--data-dir", f"{scratch}/{words[0]}"], log_path=checkout / log
        )
        for words, log in ((["chainfire", "serve"], "chainfire.log"), (s3, "lightningstor.log"))
    ]
    try:
        for server in servers:
            server.start()
        wait_until_ready()
        os.environ["S3TEST_CONF"] = str(configure(checkout, scratch))
        shutil.copy(Path(__file__).with_name("s3_tests_plugin.py"), scratch / "plugin.py")
        pytest = [python, "-m", "pytest", "-q", "--tb=no", "-p", "plugin", "--timeout=120", "--junitxml=results.xml"]
        environment = os.environ | {"PYTHONPATH": str(scratch)}
        subprocess.run(
            [*pytest, "s3tests/functional/test_s3.py", *arguments], cwd=checkout, env=environment, check=False
        )
    finally:
        for server in servers:
            server.kill()


def main() -> None:
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    if sys.argv[1] != "--isolated":
        os.execvp(
            "unshare", ["unshare", "--map-root-user", "--net", sys.executable, __file__, "--isolated", *sys.argv[1:]]
        )
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for name in [
        name for name in os.environ if name.lower().endswith("_proxy") or name.startswith(("AWS_", "PLASMA_"))
    ]:
        del os.environ[name]
    os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "PLASMA_ENDPOINTS": "127.0.0.1:2379"}
    checkout = Path(sys.argv[2]).absolute()
    (checkout / "results.xml").unlink(missing_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        run(checkout, os.path.abspath(sys.argv[3]), sys.argv[4:], Path(scratch))
    results: dict[str, str] = {}
    for case in ElementTree.parse(checkout / "results.xml").iter("testcase"):
        kinds = {child.tag for child in case}
        result = "failed" if kinds & {"failure", "error"} else "not run" if "skipped" in kinds else "passed"
        if results.get(case.attrib["name"]) != "failed":
            results[case.attrib["name"]] = result
    print(", ".join(f"{count} {result}" for result, count in collections.Counter(results.values()).items()))


if __name__ == "__main__":
    main()
