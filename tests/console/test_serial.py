"""Serial consoles in a browser: text without a terminal's commands, from the host that has the VM."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from stories import Story
from websockets.asyncio.server import ServerConnection, serve

from plasmacloud.common.http_api.problems import Problem
from plasmacloud.console.server.serial import Consoles, PlainText
from plasmacloud.vmc.model import records


@pytest.mark.parametrize(
    ("pieces", "text"),
    [
        ([b"login: "], "login: "),
        ([b"\x1b[1;32mok\x1b[0m\r\n"], "ok\r\n"),
        ([b"a\x1b[", b"31", b"mb"], "ab"),
        ([b"\x1b]0;a title\x07$ "], "$ "),
        ([b"\x1b(B\x1b[?25hx"], "x"),
        (["ü".encode()[:1], "ü".encode()[1:]], "ü"),
        ([b"\xff\x00\x07!"], "\ufffd!"),
        ([b"\x1b[" + b"9" * 300, b"x"], "[" + "9" * 300 + "x"),
    ],
)
def test_only_text_is_left(pieces: list[bytes], text: str) -> None:
    plain = PlainText()
    assert "".join(map(plain.read, pieces)) == text


def test_what_is_typed_goes_through_the_connection_that_shows_it() -> None:
    """And the first key of everybody is told from the rest."""

    async def guest(viewer: ServerConnection) -> None:
        await viewer.send(b"login: ")
        async for typed in viewer:
            await viewer.send(b"[" + (typed if isinstance(typed, bytes) else typed.encode()) + b"]")

    async def use() -> None:
        story = Story(1)
        story.run(web=1)
        async with serve(guest, "127.0.0.1", 0) as server:
            port = next(iter(server.sockets)).getsockname()[1]
            record = story.snapshot().inventory.hosts["h1"].record
            assert record is not None
            story.cluster.put(records.HOSTS + "h1", msgspec.structs.replace(record, console=f"127.0.0.1:{port}"))
            consoles = Consoles(SimpleNamespace(scene=SimpleNamespace(snapshot=story.snapshot())))  # type: ignore[arg-type]
            with pytest.raises(Problem, match="is not open"):
                await consoles.type("web", "ann", b"a")
            texts = consoles.follow("web", lambda: True)
            assert [await anext(texts), await anext(texts)] == [None, "login: "]
            assert [await consoles.type("web", who, b"x") for who in ("ann", "ann", "bob")] == [True, False, True]
            assert [await anext(texts) for _ in range(3)] == ["[x]"] * 3
            await texts.aclose()  # type: ignore[attr-defined]

    asyncio.run(asyncio.wait_for(use(), 30))
