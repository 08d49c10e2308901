"""Node's gRPC, @grpc/grpc-js, as a client of our server: an HTTP/2 stack that shares nothing with ours."""

import asyncio
import json
from pathlib import Path

import pytest
from node_packages import SOURCE, install
from rpc_harness import EchoService, run, serving

from support.wait import DEADLINE_S, wait_until_async

CHECKS = 10


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("node")) / "client.js"


async def drive(client: Path, port: int) -> list[dict[str, str]]:
    process = await asyncio.create_subprocess_exec(
        "node",
        str(client),
        str(port),
        cwd=client.parent,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, output.decode()[-500:] + errors.decode()
    return [json.loads(line) for line in output.splitlines()]


@pytest.mark.slow
@pytest.mark.release("third-party")
def test_grpc_js_passes_all_call_types_with_each_compression(client: Path) -> None:
    async def main() -> None:
        service = EchoService()
        async with serving(service.table) as (server, _, port):
            passed = await drive(client, port)
            assert len(passed) == 3 * CHECKS
            assert {line["compression"] for line in passed} == {"plain", "gzip", "deflate"}
            # On a busy machine, the deadline of a unary call can pass before its handler has started.
            await wait_until_async(lambda: "hang" in service.cancelled and service.cancelled.count("hang_stream") == 3)
            await wait_until_async(lambda: not server.connections and not server._tasks)

    run(main())


def test_the_lock_file_names_no_host() -> None:
    lock = json.loads((SOURCE / "package-lock.json").read_text())
    assert len(lock["packages"]) > 1
    for name, package in lock["packages"].items():
        assert "resolved" not in package
        assert not name or package["integrity"].startswith("sha512-")
