"""`plasma up` with all that there is: an image out of its own S3, and that guest's screen in a browser."""

import asyncio
import json
import os
from contextlib import ExitStack

import pytest

from plasmacloud.common.s3_protocol.accounts import S3Path, find_account
from plasmacloud.common.s3_protocol.client import S3Client
from support.browser import chromium, needs_chromium, new_page, wait_in_page
from support.cloud import cloud_timeout, require_namespaces, require_qemu
from support.up import Up
from support.wait import wait_until

pytestmark = pytest.mark.release("scenarios")

PAINTER = bytes.fromhex("b81300 cd10 6800a0 07 30e4 cd16 31ff b900fa 2c60 f3aa ebf1").ljust(510, b"\0") + b"\x55\xaa"
"""A guest that fills its screen with the colour of each key: a is blue, b green."""


@cloud_timeout
@needs_chromium
def test_an_image_from_s3_boots_and_shows_its_screen_in_the_console(tmp_path, monkeypatch):
    require_qemu()
    require_namespaces()

    async def upload():
        async with S3Client(find_account()) as s3:
            await s3.ask("PUT", S3Path("images"))
            await s3.ask("PUT", S3Path("images", "painter"), PAINTER.ljust(1 << 20, b"\0"))

    def shows(expression):
        wait_in_page(tab, expression)

    with Up(tmp_path, "--vms", "--s3", "--flaredb") as up, ExitStack() as stack:
        facts = up.ready()
        for name, value in json.loads(up.plasma.ok("s3", "user", "create", "ann", "-o", "json")).items():
            monkeypatch.setenv(f"AWS_{name.upper()}", value)
        monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
        asyncio.run(upload())
        up.plasma.ok("image", "import", "s3://images/painter", "--as", "painter")
        up.plasma.ok("vm", "create", "painter", "p", "--screen")
        tab = stack.enter_context(new_page(stack.enter_context(chromium())))
        tab.goto(facts["page"] + "/vms/p/console")
        screen = "document.querySelector('.screen canvas')"
        shows(f"{screen}?.width === 640 && {screen}.height === 400")
        tab.evaluate(f"{screen}.focus()")
        for key, colour in (("A", "0,0,1"), ("B", "0,1,0")):
            tab.keyboard.press(f"Key{key}")
            shows(f"{screen}.getContext('2d').getImageData(9, 9, 1, 1).data.slice(0, 3).map(Math.sign) == '{colour}'")
        tab.screenshot(path=tmp_path / "screen.png")
        tab.goto(facts["page"] + "/objects")
        up.plasma.ok("vm", "stop", "p", "--force")
        key_form = "document.querySelector('[data-part=key]')"
        shows(f"{key_form}?.hidden === false")  # Without IAM, the console asks for an access key.
        for field, variable in (("access_key", "AWS_ACCESS_KEY_ID"), ("secret_key", "AWS_SECRET_ACCESS_KEY")):
            tab.evaluate(f"{key_form}.elements.{field}.value = {json.dumps(os.environ[variable])}")
        tab.evaluate(f"{key_form}.requestSubmit()")
        shows("document.querySelector('.buckets tbody a')?.textContent === 'images'")
        for page in ("objects", "series"):
            tab.goto(f"{facts['page']}/{page}")
            shows("document.querySelector('#verdict .status').textContent.endsWith('any one machine may die')")
            tab.screenshot(path=tmp_path / f"{page}.png")
        wait_until(
            lambda: len(up.plasma.json("flaredb", "query", "count by (instance) (plasma_role_ready)")["result"]) == 3,
            "FlareDB scrapes the three machines",
        )
        up.stop()
