"""Through a server, a long request reports progress, keeps its exit code and is cancelled with its command."""

import asyncio

import pytest
from litestar import get, post

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ExitCode, PlasmaError, StorageError
from plasmacloud.cli.common.cloud.api_connection import open_api
from plasmacloud.cli.common.cloud.api_target import ApiTarget
from plasmacloud.common.http_api.application import make_application
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from plasmacloud.operations.api.follower import Follower
from plasmacloud.operations.api.long_requests import FollowedRequests, LongRequest, following
from support.wait import DEADLINE_S


def run(work, use):
    """Serve ``work(follower)`` as a long request, and pass ``use`` a function that sends it with a follower."""

    @post("/v1/work")
    async def handle(request: LongRequest) -> dict[str, str]:
        async with following(request) as follower:
            return await work(follower)

    @get("/livez")
    async def livez() -> str:
        return "ok"

    async def main():
        app = make_application(title="", description="", routes=[handle, livez], values={}, max_body_bytes=100)
        server = HttpServer(FollowedRequests(app), None)
        with bind(Address("127.0.0.1", 0)) as listener:
            target = ApiTarget((f"http://127.0.0.1:{listener.getsockname()[1]}",), timeout_s=DEADLINE_S)
            serving = asyncio.create_task(server.serve(sockets=[listener]))
            try:
                async with asyncio.timeout(DEADLINE_S), open_api(target) as api:
                    return await use(lambda follower: api.call("POST", "/v1/work", object, follower=follower))
            finally:
                server.stop()
                await serving

    return asyncio.run(main())


@pytest.mark.parametrize("follows", [True, False])
def test_reports_reach_a_follower_and_the_result_reaches_every_caller(follows):
    said, shown, result = [], [], {"large": "x" * 300_000}

    async def work(follower):
        follower.say("two\nlines")
        follower.show("verified")
        return result

    assert run(work, lambda send: send(Follower(said.append, shown.append) if follows else None)) == result
    assert (said, shown) == ((["two\nlines"], ["verified"]) if follows else ([], []))


def test_a_failure_keeps_its_exit_code_and_hint():
    async def work(follower):
        follower.say("reading")
        raise StorageError("damaged", hint="repair it")

    with pytest.raises(PlasmaError, match="damaged") as raised:
        run(work, lambda send: send(Follower()))
    assert (raised.value.exit_code, raised.value.hint) == (ExitCode.STORAGE, "repair it")


def test_interrupting_the_command_cancels_the_work_and_lets_it_clean_up():
    reported, cleaned_up = asyncio.Event(), asyncio.Event()

    async def work(follower):
        try:
            follower.say("writes are paused")
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned_up.set()

    async def interrupt(send):
        request = asyncio.create_task(send(Follower(lambda _: reported.set())))
        await reported.wait()
        assert not cleaned_up.is_set()
        request.cancel()
        return await cleaned_up.wait()

    assert run(work, interrupt)
