"""The programs of docs/standalone/python-client.md, each run by itself as a reader would, and what they print."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from plasmacloud.base.pki import init_authority, issue
from support.store import ChainFire, Store
from support.wait import DEADLINE_S

PAGE = Path(__file__).parents[2] / "docs" / "standalone" / "python-client.md"
ENDPOINT = '"127.0.0.1:2379"'
PROGRAMS = dict(re.findall(r"^## \d+\. ([^\n]+)\n.*?^```python\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE))
WITH_TLS = "Use TLS and handle errors"


def check(program: str, endpoints: list[str], directory: Path) -> None:
    """Run it; it prints what stands behind its ``print`` lines."""
    assert program.count(ENDPOINT) == 1
    path = directory / "program.py"
    path.write_text(program.replace(ENDPOINT, repr(",".join(endpoints))))
    done = subprocess.run(
        [sys.executable, path], cwd=directory, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == re.findall(r"^ *print\(.*\)  # (.*)$", program, re.MULTILINE)


def test_all_ten_programs_of_the_page_are_found() -> None:
    assert len(PROGRAMS) == PAGE.read_text().count("```python") == 10


@pytest.mark.parametrize("title", [title for title in PROGRAMS if title != WITH_TLS])
def test_each_documented_program_prints_its_documented_output(store: Store, title: str, tmp_path: Path) -> None:
    check(PROGRAMS[title], store.endpoints, tmp_path)


def test_the_documented_tls_program_prints_its_documented_output(tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    init_authority(pki)
    issue(pki, "n1", ["127.0.0.1"])
    issue(pki, "operator", client_only=True)
    with ChainFire(tmp_path, flags=["--tls", pki, "--client-auth"]) as store:
        check(PROGRAMS[WITH_TLS], store.endpoints, tmp_path)
