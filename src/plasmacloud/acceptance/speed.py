"""Measures a machine's drives and cluster link, and the disk of a guest on it."""

from plasmacloud.acceptance.rig import AcceptanceRig
from plasmacloud.cluster.acceptance.messages import ROUTES, MachineSpeed
from plasmacloud.guests.linux.recipes import SAMPLE_COMMITS, SAMPLE_MIB
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster.acceptance.observations import SPEEDS, Speed
from plasmacloud.verify.statistics import summarize


async def measure_speed(rig: AcceptanceRig, machine: str) -> None:
    """Record the speeds. Raises `PlasmaError`."""

    def report(subject: str, values: dict[str, float]) -> None:
        rig.recorder.append(SPEEDS, speed := Speed(machine, subject, values))
        rig.say(f"{machine}: {speed}")

    rig.doing(f"measuring {machine}")
    url, within_s = f"{rig.members.urls[machine]}{ROUTES}/speed", rig.options.rejoin_s
    measured = await rig.members.client.call(MachineSpeed, "POST", url, timeout_s=within_s)
    for drive in measured.drives:
        syncs = summarize(drive.sync_ms)
        values = {"write MiB/s": drive.write_bytes_per_s / 2**20, "sync p50 ms": syncs.p50, "sync p99 ms": syncs.p99}
        report(f"drive of {drive.directory}", values)
    link = measured.link
    report(f"link from {link.peer}", {"TLS Mbit/s": link.bytes_per_s * 8e-6, "connect ms": link.round_trip_ms})
    if rig.owner.host != machine:
        return
    reply = rb"MEASURED (\d+) (\d+) (\d+)\."
    if not (times := await rig.ask_guest(rig.project.guest, "console?last=1", b"measure\n", reply, within_s)):
        raise WaitTimeout(f"the guest on {machine} did not finish measuring its disk")
    write_s, read_s, commits_s = (max(1, int(hundredths)) / 100 for hundredths in times.groups())
    host = rig.site.cloud.current().inventory.hosts[machine].record
    report(
        "guest" if host is not None and host.accelerator == "kvm" else "guest without KVM",
        {
            "write MiB/s": SAMPLE_MIB / write_s,
            "read MiB/s": SAMPLE_MIB / read_s,
            "commit ms": commits_s * 1e3 / SAMPLE_COMMITS,
        },
    )
