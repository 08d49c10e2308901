"""Checks that this host can run VMs on a Ceph pool, by confining and fencing a client of a scratch image."""

import contextlib
import errno
import secrets
import subprocess
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.vmc.model.ceph_pools import CANNOT_CREATE_USERS, CephPool
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.rbd import guest_users
from plasmacloud.vmc.storage.rbd.health import read_health
from plasmacloud.vmc.storage.rbd.ownership import check_owner
from plasmacloud.vmc.storage.shared.ceph import fence, librbd
from plasmacloud.vmc.storage.shared.ceph.librados import INSTALL_HINT, Ceph, CephError, ignoring

_PROBE_S: Final = 30.0
_BLOCKLIST_S: Final = 60.0


def check_qemu(qemu: Qemu) -> None:
    """Raise `ConfigError` unless QEMU has its RBD driver, which fails on this configuration before it connects."""
    node = "driver=rbd,node-name=probe,pool=probe,image=probe,conf=/dev/null/missing"
    argv = [str(qemu.system), "-machine", "none", "-nodefaults", "-display", "none", "-blockdev", node]
    with reported_as(ConfigError, f"cannot run {qemu}", OSError, subprocess.SubprocessError):
        result = subprocess.run(argv, env=qemu.full_environment(), capture_output=True, timeout=_PROBE_S)
    if b"error reading conf file" not in result.stderr:
        raise ConfigError(f"{qemu} has no RBD driver; {INSTALL_HINT}")


def check_access(config: CephPool, store_id: int) -> None:
    """Use every permission that a pool's server needs. Raises `PlasmaError`."""
    name = f"check-{secrets.token_hex(8)}"
    user = config.user if config.shared_key else guest_users.user_name(config.ceph_pool, config.name, name, 0)
    with contextlib.ExitStack() as cleanup:
        ceph = cleanup.enter_context(contextlib.closing(Ceph(config)))
        read_health(ceph)
        check_owner(ceph, store_id, claim=False)
        librbd.create_namespace(ceph)
        librbd.create_image(ceph, name, 1 << 20)
        cleanup.callback(librbd.remove_image, ceph, name)
        with librbd.open_image(ceph, name, read_only=True) as image:
            scratch = image.describe()
        try:
            guest_users.grant(ceph, user, guest_users.osd_caps(config.ceph_pool, [scratch]))
        except CephError as error:
            if error.errno == errno.EACCES:
                raise ConfigError(CANNOT_CREATE_USERS) from error
            raise
        cleanup.callback(guest_users.delete_user, ceph, user)
        guest = Ceph(replace(config, user=user, key=guest_users.read_key(ceph, user)))
        cleanup.callback(guest.close)
        with librbd.open_image(guest, name) as image:
            image.write(0, b"check")
        if not config.shared_key:
            _expect(errno.EPERM, lambda: guest.read("rbd_directory"), "Ceph does not confine its users; enable cephx")
        fence.blocklist(ceph, guest.address, _BLOCKLIST_S)
        guest.wait_for_latest_map()
        _expect(errno.ESHUTDOWN, lambda: guest.read(scratch.header), "a blocklisted client still has access to Ceph")


def _expect(number: int, call: Callable[[], object], problem: str) -> None:
    with ignoring(number):
        call()
        raise ConfigError(problem)
