"""`plasma image`, from files and URLs into the directories of a pool's servers."""

import asyncio
import contextlib
import hashlib
import http.server
import json
import lzma
import os
import signal
import socket
import subprocess
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest
from click.testing import Result
from ova_files import ova
from pool_rig import Pool, serving

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.guests import ticker
from plasmacloud.vmc.model.records import IMAGE_SERVERS, POOLS, decode_record
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.shared.images.image_files import files_of
from plasmacloud.vmc.storage.shared.images.listener import serving_requests
from plasmacloud.vmc.storage.shared.images.qemu_img import write_image
from support.cli import PLASMA, run_process
from support.wait import DEADLINE_S, wait_until_async

pytestmark = pytest.mark.usefixtures("long_leases")

DISK = ticker.IMAGE.ljust(5 << 20, b"\7")


async def plasma(pool: Pool, *arguments: str | Path, data: bytes = b"") -> Result:
    """Run `plasma image` with ``data`` as its input, without blocking the event loop."""
    return await asyncio.to_thread(pool.cli, "image", *arguments, input=data)


def with_pool(store: str, directory: Path, work: Callable[[Pool], Awaitable[None]]) -> None:
    """Run a coroutine with a pool whose image server is registered in the store."""

    async def main() -> None:
        async with serving(store, directory) as pool:
            await servers(pool, 1)
            await work(pool)

    asyncio.run(main())


async def servers(pool: Pool, number: int) -> None:
    async def look() -> bool:
        return (await pool.client.get(IMAGE_SERVERS, prefix=True)).count == number

    await wait_until_async(look, explain=pool.log)


def images(directory: Path) -> dict[str, int]:
    files = (path for path in (directory / "pool" / "images").rglob("*") if path.is_file())
    return {path.name: path.stat().st_size for path in files if path.suffix != ".crc"}


def stored_file(directory: Path, name: str) -> Path:
    return files_of(directory / "pool" / "images", name)[0]


async def until_images(pool: Pool, wanted: dict[str, int]) -> None:
    """Wait for exactly these files. The server removes the draft of an aborted upload after its client has left."""
    await wait_until_async(
        lambda: images(pool.directory) == wanted,
        f"the images are {wanted}",
        tolerate=FileNotFoundError,
        explain=pool.log,
    )


def test_an_image_is_imported_used_and_deleted(store, tmp_path):
    source = tmp_path / "debian.img"
    source.write_bytes(DISK)

    async def work(pool: Pool) -> None:
        checksum = hashlib.sha256(DISK).hexdigest()
        done = await plasma(pool, "import", source, "--as", "debian", "--sha256", checksum)
        assert (done.exit_code, done.stdout.partition(" after ")[0]) == (0, "debian: raw, 5.0 MiB, in pool default")
        assert images(tmp_path) == {"debian.raw": len(DISK)}
        known = (await pool.client.get(POOLS + "default")).first
        assert known is not None
        assert "debian" in decode_record(known.value, PoolRecord).images, "a VM can be launched at once"
        listed = json.loads((await plasma(pool, "list", "-o", "json")).stdout)
        assert [(row["name"], row["format"], row["file_bytes"]) for row in listed] == [
            ("blank", "built in", 0),
            ("caller", "built in", 0),
            ("debian", "raw", len(DISK)),
            ("linux", "built in", 0),
            ("ticker", "built in", 0),
        ]
        await pool.spec("web", image="debian")
        refused = await plasma(pool, "delete", "debian")
        assert "VM web still needs image debian to create its disk" in refused.stderr
        await pool.owner("web", 1)
        await pool.proof("web", 1)
        assert pool.disk("web").read_bytes() == DISK

        taken = await plasma(pool, "import", source, "--as", "debian")
        assert (taken.exit_code, "the image 'debian' already exists" in taken.stderr) == (ExitCode.NOT_EXECUTED, True)
        from_pipe = (*pool.cli.args, "image", "import", "-", "--as", "debian", "--replace")
        assert (await asyncio.to_thread(run_process, *from_pipe, input=DISK[:1024], text=False)).returncode == 0
        assert images(tmp_path) == {"debian.raw": 1024}
        assert (await plasma(pool, "delete", "debian")).stdout == "debian: deleted\n"
        assert images(tmp_path) == {}
        assert "there is no image 'debian'" in (await plasma(pool, "delete", "debian")).stderr

    with_pool(store, tmp_path, work)


def test_invalid_images_are_refused_and_leave_no_files(store, tmp_path):
    async def work(pool: Pool) -> None:
        for data, options, said in [
            (b"<html>not found</html>", (), "this image is a web page"),
            (b"not a disk", (), "this image has no boot sector\nhint: use an image of a whole disk"),
            (b"PK\x03\x04" + bytes(600), (), "this image is packed with zip\nhint: `unzip` it first"),
            (b"vhdxfile" + bytes(4096), (), "this image cannot be read: "),
            (DISK, ("--sha256", "0" * 64), f"the image's SHA-256 is {hashlib.sha256(DISK).hexdigest()}, not 0000"),
            (DISK, ("--max-size", "4MiB"), "the image is at least 5.0 MiB; the limit is 4.0 MiB"),
            (b"", (), "this image has no boot sector"),
            (lzma.compress(DISK)[:-20], (), "the xz data ends too early"),
            (lzma.compress(DISK), ("--max-size", "4MiB"), "the image is at least 5.0 MiB; the limit is 4.0 MiB"),
        ]:
            refused = await plasma(pool, "import", "-", "--as", "x", *options, data=data)
            assert (refused.exit_code, said in refused.stderr) == (ExitCode.NOT_EXECUTED, True), refused.stderr
            await until_images(pool, {})
        for name in ("ticker", "../x", ".x", "x.qcow2"):
            refused = await plasma(pool, "import", "-", "--as", name, data=DISK)
            assert (refused.exit_code, refused.stdout) == (ExitCode.NOT_EXECUTED, "")
        missing = await plasma(pool, "import", tmp_path / "nothing", "--as", "x")
        assert "nothing cannot be read: No such file or directory" in missing.stderr
        assert "no server of the pool 'fast' is online" in (await plasma(pool, "list", "--pool", "fast")).stderr

    with_pool(store, tmp_path, work)


def test_an_interrupted_import_leaves_no_files(store, tmp_path):
    async def work(pool: Pool) -> None:
        argv = [*PLASMA, "image", "import", "-", "--as", "x"]
        env = {**os.environ, "PLASMA_ENDPOINTS": pool.client.endpoints[0]}
        process = await asyncio.create_subprocess_exec(*argv, env=env, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
        assert process.stdin is not None
        process.stdin.write(DISK)

        async def look() -> bool:
            return any(size >= 4 << 20 for size in images(tmp_path).values())

        await wait_until_async(look, explain=pool.log)
        process.send_signal(signal.SIGINT)
        process.stdin.close()
        async with asyncio.timeout(DEADLINE_S):
            assert await process.wait() == ExitCode.INTERRUPTED
        await until_images(pool, {})

    with_pool(store, tmp_path, work)


def test_images_follow_new_and_returning_servers(store, tmp_path):
    async def work(pool: Pool) -> None:
        async def both_have(wanted: dict[str, int]) -> None:
            async def look() -> bool:
                with contextlib.suppress(FileNotFoundError):  # A draft was renamed meanwhile.
                    return images(tmp_path) == images(second.directory) == wanted
                return False

            await wait_until_async(look, explain=lambda: pool.log() + second.log())

        (tmp_path / "pool" / "images" / "by-hand.img").write_bytes(DISK[:2048])
        assert (await plasma(pool, "import", "-", "--as", "early", data=DISK)).exit_code == 0
        second = pool.second()
        second.process.start()
        try:
            await servers(pool, 2)
            assert (await plasma(pool, "import", "-", "--as", "debian", data=DISK)).exit_code == 0
            assert stored_file(second.directory, "debian").stat().st_size == len(DISK)
            await both_have({"by-hand.img": 2048, "debian.raw": len(DISK), "early.raw": len(DISK)})
            assert stored_file(second.directory, "early").read_bytes() == DISK

            second.process.stop()
            await servers(pool, 1)
            assert (await plasma(pool, "delete", "debian")).exit_code == 0
            assert (await plasma(pool, "import", "-", "--as", "early", "--replace", data=DISK[:1024])).exit_code == 0
            stored_file(tmp_path, "by-hand").unlink()
            second.process.start()
            await both_have({"by-hand.img": 2048, "early.raw": 1024})
            assert (await plasma(pool, "delete", "early")).exit_code == 0
            await both_have({"by-hand.img": 2048})
        finally:
            second.process.stop()

    with_pool(store, tmp_path, work)


def test_compressed_images_iso_files_and_appliances_are_imported(store, tmp_path):
    async def work(pool: Pool) -> None:
        packed = lzma.compress(DISK + bytes(32 << 20), preset=0)
        checksum = hashlib.sha256(packed).hexdigest()
        assert (await plasma(pool, "import", "-", "--as", "xz", "--sha256", checksum, data=packed)).exit_code == 0
        stored = stored_file(tmp_path, "xz")
        assert stored.read_bytes() == DISK + bytes(32 << 20)
        assert stored.stat().st_blocks * 512 < 2 * len(DISK), "zeros take no space"

        iso = bytes(0x8000) + b"\x01CD001".ljust(2048, b"\0")
        assert (await plasma(pool, "import", "-", "--as", "cd", data=iso)).stdout.startswith("cd: iso, ")
        uefi = bytes(450) + b"\xef".ljust(60, b"\0") + b"\x55\xaa"
        assert "needs UEFI" in (await plasma(pool, "import", "-", "--as", "efi", data=uefi)).stdout
        known = decode_record((await pool.client.get(POOLS + "default")).first.value, PoolRecord)
        assert (known.isos, known.uefi_only, list(known.unbootable)) == (("cd",), ("efi",), ["cd"])

        (tmp_path / "root").write_bytes(DISK)
        await write_image(find_qemu(), tmp_path / "root", tmp_path / "root.vmdk", "vmdk")
        files = {"data.vmdk": b"data" * 128, "root.vmdk": (tmp_path / "root.vmdk").read_bytes()}
        before = images(tmp_path)
        refused = await plasma(
            pool, "import", "-", "--as", "app", data=ova(files, manifest={**files, "root.vmdk": b""})
        )
        assert "'root.vmdk' does not match the OVA's manifest" in refused.stderr
        await until_images(pool, before)  # The first disk is removed again.
        done = await plasma(pool, "import", "-", "--as", "app", data=ova(files, manifest=files))
        assert [line.split(",")[0] for line in done.stdout.splitlines()] == ["app: vmdk", "app-disk2: raw"]
        assert "plasma vm create app NAME --cpus 2 --memory 4096MiB" in done.stderr
        await pool.spec("web", image="app")
        await pool.owner("web", 1)
        await pool.proof("web", 1)
        assert pool.disk("web").read_bytes() == DISK

    with_pool(store, tmp_path, work)


class Web(http.server.BaseHTTPRequestHandler):
    """Serves one image behind a redirect, and one truncated image."""

    def do_GET(self) -> None:
        if self.path == "/latest":
            self.send_response(302)
            self.send_header("Location", "/debian.img")
            self.end_headers()
            return
        if self.path == "/nothing":
            self.send_error(404)
            return
        self.send_response(200)
        self.send_header("Content-Length", str(len(DISK)))
        self.end_headers()
        self.wfile.write(DISK if self.path == "/debian.img" else DISK[:-1])

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def web() -> Iterator[str]:
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Web)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def test_an_image_is_imported_from_a_url_and_download_errors_are_reported(store, tmp_path, web):
    async def work(pool: Pool) -> None:
        assert (await plasma(pool, "import", f"{web}/latest", "--as", "debian")).exit_code == 0
        assert images(tmp_path) == {"debian.raw": len(DISK)}
        missing = await plasma(pool, "import", f"{web}/nothing", "--as", "x")
        assert "answers 404 for /nothing" in missing.stderr
        short = await plasma(pool, "import", f"{web}/short", "--as", "x")
        assert "closed before the response was complete" in short.stderr
        await until_images(pool, {"debian.raw": len(DISK)})

    with_pool(store, tmp_path, work)


def test_a_conflict_on_the_image_port_is_reported():
    async def serve(listen: Address) -> None:
        async with serving_requests(None, None, None, listen=listen, advertise=listen, tls=None):
            pass

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(
            ConfigError, match=f"cannot listen for image imports on 127.0.0.1, port {port}: Address already in use"
        ):
            asyncio.run(serve(Address("127.0.0.1", port)))
