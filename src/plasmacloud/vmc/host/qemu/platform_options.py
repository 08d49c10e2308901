"""The processor, clock and platform devices from hardware version 4 on, which depend on the guest type.

The Windows settings follow the Windows 11 guests in the test data of Proxmox VE's qemu-server
(``q35-win11-cpu-model.conf.cmd``, commit 4125f20) and of virt-install (``virt-install-win11.xml``, commit 238f5f2). As
in both, the clock runs in local time and catches up on lost ticks. As in Proxmox, the PIT discards its lost ticks under
KVM, and there are more enlightenments than in libvirt. ``hv-evmcs`` serves only nested virtualization on Intel, so the
`Board` says whether a guest has it.
"""

import uuid
from collections.abc import Iterator
from typing import Final

from plasmacloud.vmc.host.qemu.device_options import (
    DRIVER_CD_CONTROLLER,
    IO_THREAD,
    RootSlot,
    as_option,
    driver_cd_device,
)
from plasmacloud.vmc.model.board import Board
from plasmacloud.vmc.model.cpu_models import cpu_option
from plasmacloud.vmc.model.hardware import VERSIONS
from plasmacloud.vmc.model.records import VmSpec

_ENLIGHTENMENTS: Final = (
    *("hv-relaxed=on", "hv-vapic=on", "hv-spinlocks=0x1fff", "hv-time=on", "hv-vpindex=on", "hv-runtime=on"),
    *("hv-synic=on", "hv-stimer=on", "hv-ipi=on", "hv-reset=on"),
)
"""Hyper-V interfaces that KVM provides on every processor, so that they never restrict live migration."""
_LATER_ENLIGHTENMENTS: Final = ("hv-tlbflush=on", "hv-frequencies=on", "hv-stimer-direct=on")


def processor_option(spec: VmSpec, accelerator: str, board: Board | None = None) -> str:
    """Return the value of ``-cpu``, with the paravirtual features, which only KVM has. Raises `ConfigError`."""
    words = [cpu_option(spec.cpu_model, accelerator)]
    if accelerator == "kvm" and VERSIONS[spec.hardware].for_servers:
        words.append("kvm-pv-unhalt=on")  # A vCPU that waits for a spinlock sleeps, which matters under overcommit.
        if spec.devices.guest_type == "windows":
            words += (*_ENLIGHTENMENTS, *(_LATER_ENLIGHTENMENTS if VERSIONS[spec.hardware].resizable else ()))
    if board is not None and board.evmcs:
        words.append("hv-evmcs=on")
    if board is not None and board.address_bits:
        words.append(f"phys-bits={board.address_bits}")
    return ",".join(words)


def generation_id(spec: VmSpec) -> uuid.UUID:
    """Return the VM generation ID, by which a guest notices that its disks were copied or set back in time.

    A clone has its own UUID, a restored VM its own creation time, and each rollback or promotion its own
    `VmSpec.last_rollback`. The ID is unrelated to `Owner.generation`: a restart, migration or failover loses no data.
    """
    return uuid.uuid5(uuid.UUID(spec.uuid), f"{spec.created_ns}/{spec.last_rollback}")


def platform_options(spec: VmSpec, accelerator: str) -> Iterator[str]:
    """Yield the options for what `Hardware.for_servers` adds, apart from disks and NICs."""
    # Nothing would wake a sleeping guest, and a hibernated one might resume on changed hardware.
    yield from ("-global", "ICH9-LPC.disable_s3=1", "-global", "ICH9-LPC.disable_s4=1")
    yield from ("-machine", "smbus=off")  # No guest needs this controller, and each PCI device costs boot time.
    yield from ("-object", f"iothread,id={IO_THREAD}")
    yield from ("-device", f"vmgenid,guid={generation_id(spec)}")
    yield from ("-device", f"virtio-rng-pci,id=rng0,addr={RootSlot.ENTROPY:#x}")
    yield from ("-device", f"virtio-balloon-pci,id=balloon0,free-page-reporting=on,addr={RootSlot.BALLOON:#x}")
    if spec.devices.guest_type == "windows":
        yield from ("-rtc", "base=localtime,driftfix=slew", "-machine", "hpet=off")
        if accelerator == "kvm":
            yield from ("-global", "kvm-pit.lost_tick_policy=discard")
        # All six ports of the machine's own SATA controller are assigned.
        yield from ("-device", f"ich9-ahci,id={DRIVER_CD_CONTROLLER},addr={RootSlot.DRIVER_CD:#x}")
        yield from as_option(driver_cd_device(spec.devices))
