"""GetConsoleOutput: reads the end of a VM's serial console log from its current or last host."""

import asyncio
import base64
import time
from typing import Final

from websockets.exceptions import WebSocketException

from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.query import Document, Parameters, timestamp
from plasmacloud.vmc.ec2.view import find
from plasmacloud.vmc.service.console_location import NoConsole, locate_vm
from plasmacloud.vmc.service.host_connection import connect_to_host

_MAX_BYTES: Final = 64 << 10
_TIMEOUT_S: Final = 30.0


class GetConsoleOutput(Parameters, frozen=True, kw_only=True):
    """The parameters of GetConsoleOutput. The output is always the latest."""

    instance_id: str
    latest: bool = False


async def get_console_output(call: Call, asked: GetConsoleOutput) -> Document:
    instance = find("instance", call.view.instances, asked.instance_id)
    call.authorize(instance.name)
    location, output = await locate_vm(call.client, instance.name, last=True), b""
    if location.address:
        path = f"/v1/vms/{instance.name}/console?once=1&last={_MAX_BYTES}"
        try:
            async with asyncio.timeout(_TIMEOUT_S), await connect_to_host(location, path, call.pool_tls) as connection:
                async for data in connection:
                    output = (output + (data.encode() if isinstance(data, str) else data))[-_MAX_BYTES:]
        except (TimeoutError, WebSocketException, NoConsole) as error:
            problem = f"cannot read the console of {instance.id}: {str(error) or 'timed out'}"
            raise Ec2Error("Unavailable", problem) from error
    return {"instanceId": instance.id, "timestamp": timestamp(time.time()), "output": base64.b64encode(output).decode()}
