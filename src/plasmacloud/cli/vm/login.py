"""`plasma vm key`, `plasma vm password` and `plasma vm user-data`: read and change what cloud-init gives a guest."""

import asyncio
import os.path
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, print_result, safe, table
from plasmacloud.cli.vm.options import first_boot_option, vm_argument, wait_options
from plasmacloud.cli.vm.progress import follow
from plasmacloud.cli.vm.setting_options import read_guest_password
from plasmacloud.identity.api_paths import at
from plasmacloud.vmc.model.cloud_init import read_seed, read_ssh_keys
from plasmacloud.vmc.model.records import CloudInit, VmSpec

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.model.inventory import Vm


@click.group(cls=LazyGroup, epilog=examples("plasma vm key add web1 bob.pub"))
def key() -> None:
    """List, add and remove a guest's SSH keys.

    A change takes effect at once if the guest agent runs, and otherwise at the next start.
    """


@key.command("list", epilog=examples("plasma vm key list web1"))
@vm_argument
@project_command("vm")
def list_keys(settings: CloudSettings, vm: str) -> None:
    """List the keys, their user, and whether a password is set. Keys that were added in the guest are not listed."""
    from plasmacloud.vmc.service.vms.logins import GuestLogin

    login = settings.call("GET", at("vms", vm, "login"), GuestLogin)
    if settings.output != "table":
        emit(login, settings.output)
        return
    table(["FINGERPRINT", "TYPE", "COMMENT"], [[it.fingerprint, it.type, safe(it.comment)] for it in login.ssh_keys])
    facts = (f"user: {login.user or 'as in the image'}", f"password: {'set' if login.has_password else 'none'}")
    errors.say(safe("; ".join(filter(None, (*facts, login.state)))))


@key.command("add", epilog=examples("plasma vm key add web1 bob.pub"))
@vm_argument
@click.argument("keys", nargs=-1, required=True)
@wait_options
@project_command("vm")
def add_keys(settings: CloudSettings, vm: str, keys: tuple[str, ...], **waiting: Any) -> None:
    """Add public keys, or files of them, and keep the others."""
    _change(settings, vm, add_ssh_keys=read_ssh_keys(keys), **waiting)


@key.command("remove", epilog=examples("plasma vm key remove web1 bob@laptop"))
@vm_argument
@click.argument("keys", nargs=-1, required=True)
@wait_options
@project_command("vm")
def remove_keys(settings: CloudSettings, vm: str, keys: tuple[str, ...], **waiting: Any) -> None:
    """Remove keys, given by comment, fingerprint or file. Open SSH sessions continue."""
    named = (read_ssh_keys([each]) if os.path.isfile(each) else [each] for each in keys)
    _change(settings, vm, remove_ssh_keys=tuple(each for group in named for each in group), **waiting)


@click.group(cls=LazyGroup, epilog=examples("plasma vm password set web1"))
def password() -> None:
    """Set or remove a guest's password.

    A change takes effect at once if the guest agent runs, and otherwise at the next start.
    """


@password.command("set", epilog=examples("plasma vm password set web1"))
@vm_argument
@option("--guest-password-file", "file", default="-", metavar="FILE", help="- prompts, or reads standard input.")
@wait_options
@project_command("vm")
def set_password(settings: CloudSettings, vm: str, file: str, **waiting: Any) -> None:
    """Set the default user's password. Only a hash is stored."""
    _change(settings, vm, guest_password=read_guest_password(file), reapply_guest_password=True, **waiting)


@password.command("remove", epilog=examples("plasma vm password remove web1"))
@vm_argument
@wait_options
@project_command("vm")
def remove_password(settings: CloudSettings, vm: str, **waiting: Any) -> None:
    """Let the default user log in only with a key."""
    _change(settings, vm, remove_guest_password=True, **waiting)


@click.group("user-data", cls=LazyGroup, epilog=examples("plasma vm user-data show web1"))
def user_data() -> None:
    """Show or replace a VM's cloud-init user data."""


@user_data.command("show", epilog=examples("plasma vm user-data show web1"))
@vm_argument
@project_command("vm")
def show_user_data(settings: CloudSettings, vm: str) -> None:
    """Print the user data."""
    text = settings.call("GET", at("vms", vm, "cloud-init"), CloudInit).user_data
    lines = text.removesuffix("\n").split("\n")
    print_result({"user_data": text}, settings.output, "\n".join(map(safe, lines) if sys.stdout.isatty() else lines))


@user_data.command("set", epilog=examples("plasma vm user-data set web1 --file web.yaml"))
@vm_argument
@option("--file", type=FILE, help="The new user data.  [default: standard input]")
@first_boot_option
@project_command("vm")
def set_user_data(settings: CloudSettings, vm: str, file: Path | None, repeat_first_boot: bool) -> None:
    """Replace only the user data. A guest that has booted runs it only with --repeat-first-boot."""
    text = read_seed(file or Path("/dev/stdin")).user_data
    _change(settings, vm, user_data=text, repeat_first_boot=repeat_first_boot or None, wait=False, within=0)


def _change(settings: CloudSettings, vm: str, *, wait: bool, within: float, **fields: Any) -> None:
    from plasmacloud.vmc.service.vms.changes import VmPatch

    spec = settings.run(lambda cloud: cloud.patch(vm, VmPatch(**fields), errors.say))
    state = settings.run(lambda cloud: follow_login(cloud, spec, within)) if wait else "changed"
    print_result({"name": vm, "result": state}, settings.output, f"{vm}: {safe(state)}")


async def follow_login(cloud: "Cloud", spec: VmSpec, within_s: float) -> str:
    """Wait while the guest agent applies a stored change, and describe the outcome. Raises `WaitTimeout`."""
    from plasmacloud.vmc.service.vms.logins import APPLYING, login_state

    def has_ended(vm: "Vm | None", _ordered: VmSpec) -> bool:
        return vm is None or login_state(vm) != APPLYING

    inventory, _ = await follow(
        cloud, spec.name, lambda _: asyncio.sleep(0, spec), within_s, has_ended, "has not applied the stored change"
    )
    return (login_state(vm) if (vm := inventory.vms.get(spec.name)) else "") or "changed"
