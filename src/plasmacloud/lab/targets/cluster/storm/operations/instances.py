"""The termination of a VM through the EC2 API."""

import asyncio
import hashlib
import secrets
import time
from typing import Final
from urllib.parse import urlencode

import msgspec

from plasmacloud.common.s3_protocol.signing import TIME_FORMAT, Signer
from plasmacloud.lab.targets.cluster.storm.api import Response
from plasmacloud.lab.targets.cluster.storm.inventory import STOPPED
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import eventually, follow_manual, insist
from plasmacloud.lab.targets.cluster.storm.operations.trash import find_in_trash, restore_from_trash
from plasmacloud.lab.targets.cluster.storm.operations.vms import ensure_running, leave_ovn
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import AccessKey, NotApplicable, Storm

_ID_DIGITS: Final = 17
_TIMEOUT_S: Final = 300.0
_NOT_YET_KNOWN: Final = (401, 403)
"""A server may not have seen the new user or its role yet."""


@operation()
async def terminate_instance(storm: Storm, step: Step) -> None:
    """Terminate a VM, whose data disk outlives it, and restore it. The next audit requires all of its data."""
    if storm.is_replicated:
        raise NotApplicable("a replicated VM returns fenced, as the operation `restore` already shows")
    await leave_ovn(storm, step.vm)
    key, project = await _access_key(storm), step.vm.partition("@")[2] or "default"
    binding = f"/v1/bindings/{project}/{key.user}"
    await insist(storm, f"PUT {binding}", {"role": "admin"}, role="identity")
    try:
        await _terminate(storm, step, key, project)
    finally:
        await insist(storm, f"DELETE {binding}", role="identity")
    await asyncio.sleep(step.pick(0, 1, 3, digit=1))
    await restore_from_trash(storm, step.vm)
    await ensure_running(storm, step.vm)


async def _terminate(storm: Storm, step: Step, key: AccessKey, project: str) -> None:
    """Repeat the request as an EC2 client does, and wait until the VM has given up its name."""

    async def unanswered() -> str:
        responses.append(response := await _send(storm, key, project, form))
        is_final = response.is_complete or (response.is_refusal and response.status not in _NOT_YET_KNOWN)
        return "" if is_final else f"TerminateInstances is answered with {response}"

    async def unfinished() -> str:
        if any(vm["name"] == step.vm for vm in await storm.api.get("/v1/vms")):
            return f"{step.vm} still exists after its termination"
        return "" if await find_in_trash(storm, step.vm, None) else f"the terminated {step.vm} is not in the trash"

    uuid, responses = storm.disks[step.vm].uuid, list[Response]()
    form = {
        "Action": "TerminateInstances",
        "InstanceId.1": f"i-{uuid.replace('-', '')[:_ID_DIGITS]}",
        "SkipOsShutdown": step.pick("false", "true"),
    }
    storm.causes.started.add(uuid)
    storm.causes.moved.add(uuid)
    await eventually(storm, "healing/request", unanswered)
    if responses[-1].is_refusal:
        raise NotApplicable(f"refused with {responses[-1]}")
    storm.facts.apply({f"vm/{step.vm}": STOPPED})
    await eventually(storm, "healing/termination", unfinished)


async def _access_key(storm: Storm) -> AccessKey:
    if storm.ec2_key is None:
        user = f"ec2-{secrets.token_hex(4)}"
        await insist(storm, f"POST /v1/users/{user}", {"password": secrets.token_urlsafe(24)}, role="identity")
        output = await follow_manual(storm, "s3", "user", "create", user, "--iam", "-o", "json")
        made = msgspec.json.decode(output[output.index("{") : output.rindex("}") + 1])
        storm.ec2_key = AccessKey(user, made["access_key_id"], made["secret_access_key"])
    return storm.ec2_key


async def _send(storm: Storm, key: AccessKey, project: str, form: dict[str, str]) -> Response:
    machine, path, body = storm.deployment.with_role("api")[0], f"/ec2/{project}", urlencode(form).encode()
    timestamp = time.strftime(TIME_FORMAT, time.gmtime())
    headers = {
        "host": storm.api.url(machine, "api").partition("://")[2],
        "content-type": "application/x-www-form-urlencoded",
        "x-amz-date": timestamp,
        "x-amz-content-sha256": hashlib.sha256(body).hexdigest(),
    }
    signer = Signer(key.secret, timestamp, f"{timestamp[:8]}/storm/ec2/aws4_request")
    headers["authorization"] = signer.authorization(key.id, "POST", path, headers)
    response = await storm.api.send("POST", path, body, to=machine, timeout_s=_TIMEOUT_S, headers=headers)
    storm.journal.observations.commands += 1
    storm.journal.write(f"    POST {path} {body.decode()} -> {response}")
    if not (response.is_complete or response.is_refusal):
        storm.journal.intervene(f"{form['Action']} was answered with {response}")
    if response.status == 500:
        storm.journal.check("truth/internal-error", f"{form['Action']} was answered with {response}")
    return response
