"""`./dev compile` on two small modules. `./dev release-check` builds all of them and runs their tests."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.store import ChainFire

REPOSITORY = Path(__file__).parents[2]
SUBSET = ("plasmacloud.raft.quorum", "plasmacloud.rpc.h2.frames")

pytestmark = [pytest.mark.real_starts, pytest.mark.timeout(900)]


def test_a_member_serves_with_modules_that_the_tool_has_compiled(tmp_path, monkeypatch):
    sources = tmp_path / "src"
    shutil.copytree(REPOSITORY / "src" / "plasmacloud", sources / "plasmacloud")
    (tmp_path / "tools").mkdir()
    tool = shutil.copy(REPOSITORY / "tools" / "compile_modules.py", tmp_path / "tools")
    with (sources / "plasmacloud" / "base" / "compiled.py").open("a") as module_list:
        module_list.write(f"MODULES = {{name: MODULES[name] for name in {SUBSET}}}\n")
    monkeypatch.setenv("PYTHONPATH", str(sources))

    build = subprocess.run([sys.executable, tool], capture_output=True, text=True, timeout=800, check=False)
    if "no C compiler" in build.stderr or "headers of this Python" in build.stderr:
        pytest.skip(build.stderr.splitlines()[0])
    assert build.returncode == 0, build.stderr
    assert build.stdout.startswith(f"2 modules in {tmp_path}")

    monkeypatch.setenv("PLASMA_COMPILED", "1")
    with ChainFire(tmp_path) as store, store.client() as client:
        client.put("key", "value")
        assert client.get("key").kvs[0].value == b"value"
        (node,) = store.nodes
        assert "modules=compiled" in node.log
        assert str(tmp_path / "build" / "compiled") in Path(f"/proc/{node.process.pid}/maps").read_text()
