"""A UEFI VM with a TPM. Its firmware must print a stored variable at the next boot. Needs OVMF and swtpm."""

import re
import subprocess

from user_machine import OPEN_S, wait_for

from . import vms
from .common import WITHIN, call, pick, same

VARIABLE = "Released -guid 6f1d3c52-8a47-4b0e-9d35-2c7e51a0b903"
SCRIPT = f"@echo -off\r\necho BEGIN\r\ndmpstore {VARIABLE}\r\nsetvar {VARIABLE} -nv -bs =C0FFEE0300\r\necho END\r\n"


def finds_variable(cloud):
    """Boot the VM into the UEFI shell, which runs SCRIPT, and return whether the variable was already set."""

    def printed():
        return re.search(r"(?s)BEGIN(.*)END", cloud.run("vm", "console", "efi", "--log"))

    cloud.run("vm", "start", "efi", "--within", WITHIN)
    found = "C0 FF EE 03 00" in wait_for("the UEFI shell runs its script", printed, seconds=2 * OPEN_S)[1]
    cloud.run("vm", "stop", "efi", "--force")
    return found


def make(cloud):
    cloud.store()
    api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.folder / "h1")  # The host's directory is not kept.
    image = cloud.folder / "script.raw"
    subprocess.run(["mformat", "-C", "-T", "2048", "-h", "2", "-s", "32", "-i", image], check=True)
    subprocess.run(["mcopy", "-i", image, cloud.file("startup.nsh", SCRIPT), "::"], check=True)
    cloud.run("image", "import", image, "--as", "script")
    vms.create(cloud, "script", "efi", "--firmware", "uefi", "--tpm", "--memory", "256MiB", "--stopped")
    same(False, finds_variable(cloud), ("the variable at the first boot",))
    vm = pick(call("GET", f"{api}/v1/vms/efi"), "uuid", "spec")
    cloud.shut_down()
    return {"vm": vm}


def check(cloud, expected):
    cloud.store()
    api = vms.start_vms(cloud, [cloud.data / "pool"], cloud.folder / "h1")
    same(expected["vm"], call("GET", f"{api}/v1/vms/efi"))
    same(True, finds_variable(cloud), ("the firmware finds its variable",))
    cloud.shut_down()
    return "a UEFI VM boots with its stored TPM state, and its firmware finds a stored variable"
