"""The parts of the scenario ``cluster-acceptance``, which uses `plasma lab accept` as an operator does."""

import signal
import tarfile
from typing import Final

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process_info import all_stopped, thread_states
from plasmacloud.base.process_tree import send
from plasmacloud.lab.targets.cluster.acceptance.rehearsal_rig import HOME, RehearsalRig
from plasmacloud.sandbox.disks.protocol import SyncAction

_SECRET: Final = "correct-horse-battery-staple"


async def _refusal(rig: RehearsalRig) -> None:
    output = await rig.follow(run := rig.accept())
    rig.expect(run.returncode == ExitCode.USAGE and "partition" in output, "without --yes, it only shows its plan")
    await rig.cloud.plasma("vm", "create", "ticker", "payroll")
    output = await rig.follow(run := rig.accept("--yes"))
    rig.expect(run.returncode == ExitCode.NOT_EXECUTED and "payroll" in output, "it refuses a machine with another VM")
    await rig.cloud.plasma("vm", "delete", "payroll", "--force", "--purge")


async def _sound_cluster(rig: RehearsalRig) -> None:
    await rig.follow(run := rig.accept("--yes", *rig.power_options))
    result = rig.result(run)
    rig.workload.acknowledged, rig.workload.lost = result["acknowledged"], result["lost"]
    rig.workload.times = result["distributions"]
    problems = [f"{each['name']}: {each['findings']}" for each in result["checks"] if each["verdict"] != "PASS"]
    rig.expect(run.returncode == 0 and not problems, "; ".join(problems) or "all checks pass")
    rig.expect(result["trials"] == 14, f"{result['trials']} of 14 trials ran")
    evidence = run.log_path.with_suffix("")
    rig.expect((await rig.cloud.run("lab", "report", evidence)).status == 0, "the evidence passes when judged again")
    rig.expect(rig.switches.name not in (evidence / "run.json").read_text(), "the evidence lacks the power commands")
    entries = await rig.cloud.plasma(
        "kv", "get", "--prefix", "--print-value-only", "/plasmacloud/iam/v1/audit/entries/"
    )
    for action in ("begin", "kill", "freeze", "partition", "power-cut", "end"):
        rig.expect(f"acceptance.{action}" in entries, f"the audit log has acceptance.{action}")
    await _expect_nothing_left(rig)


async def _interrupted(rig: RehearsalRig) -> None:
    run = rig.accept("--yes", "--machine", "h2", "--only", "freeze")
    await rig.follow(run, until="h2: freeze for")

    async def is_frozen() -> bool:
        return all_stopped(thread_states(rig.cloud.servers["h2"].role_pid("store") or 0))

    await rig.until("h2 is frozen", is_frozen)
    run.signal(signal.SIGINT)
    await rig.follow(run)
    rig.expect(run.returncode == ExitCode.INTERRUPTED and rig.result(run)["interrupted"], "the report says interrupted")
    rig.expect(not await is_frozen(), "the freeze has ended")
    await _expect_nothing_left(rig)


async def _killed(rig: RehearsalRig) -> None:
    """Kill the command and also the process that would end the partition, so that only the kernel can end it."""
    run = rig.accept("--yes", "--machine", "h2", "--only", "partition")
    await rig.follow(run, until="h2: partition for")

    async def is_cut_off() -> bool:
        return "expires" in await rig.deployment.machines.shell("h2", "nft list ruleset")

    async def is_healthy() -> bool:
        return not await is_cut_off() and "Any one host may die" in (await rig.cloud.run("status", on="h2")).output

    await rig.until("h2 is cut off", is_cut_off)
    run.kill()
    injectors = rig.deployment.processes("h2", "acceptance.injector")
    send(signal.SIGKILL, injectors)
    rig.expect(injectors and await is_cut_off(), "the command and the injector were killed during the partition")
    await rig.until("the partition has ended by itself", is_healthy)
    await rig.cloud.plasma("lab", "accept", "--clean-up", on="h3")
    await _expect_nothing_left(rig)


async def _bundle(rig: RehearsalRig) -> None:
    (seed := rig.deployment.directory / "user-data").write_text(f"#cloud-config\nruncmd: [echo {_SECRET}]\n")
    await rig.cloud.plasma("vm", "create", "ticker", "seeded", "--stopped", "--cloud-init", seed)
    await rig.deployment.power_off(["h3"])
    await rig.cloud.plasma("doctor", "--bundle", path := rig.deployment.directory / "bundle.tar.gz", on=HOME)
    with tarfile.open(path) as archive:
        files = {it.name.partition("/")[2]: file.read().decode() for it in archive if (file := archive.extractfile(it))}
    for name in ("machines/h1/logs/store.log", "machines/h2/logs/host.log", "status.json", "doctor.json"):
        rig.expect(files.get(name), f"the bundle has {name}")
    rig.expect("seeded" in files.get("records.json", ""), "the bundle has the records of VMs")
    rig.expect(files.get("missing.txt", "").startswith("h3: "), "the bundle names the machine that is off")
    secrets = (_SECRET, "PRIVATE KEY", "argon2", rig.cloud.password_file.read_text())
    rig.expect(not any(secret in text for text in files.values() for secret in secrets), "the bundle has no secret")
    await rig.deployment.power_on("h3")
    await rig.cloud.wait_ready()
    await rig.cloud.plasma("vm", "delete", "seeded", "--purge")


async def _lying_drive(rig: RehearsalRig) -> None:
    run = rig.accept("--yes", "--machine", "h3", "--only", "power-cut", "--pull-plug")
    await rig.follow(run, until="Pull the plug of h3")
    disks, pool = rig.deployment.cloud.power_cuts.supervisor, rig.deployment.pool("h3")
    assert disks is not None
    await disks.request("h3", SyncAction.LIE, directory=str(pool.resolve()))

    async def has_lied() -> bool:
        return (await disks.request("h3", SyncAction.LOOK)).seen >= 100

    await rig.until("the drive has ignored some flushes", has_lied)
    (rig.switches / "h3").touch()
    await rig.follow(run, until="Switch h3 on again")
    (rig.switches / "h3").unlink()
    await rig.follow(run)
    (check,) = (each for each in rig.result(run)["checks"] if each["name"] == "flushes")
    finding = "".join(check["findings"]) or check["measured"]
    rig.expect(run.returncode == ExitCode.FAILED and check["verdict"] == "FAIL" and f"{pool} on h3" in finding, finding)


async def _expect_nothing_left(rig: RehearsalRig) -> None:
    kinds = (("vm",), ("image",), ("network",), ("iam", "project"))
    leftovers = [kind[-1] for kind in kinds if "accept-" in await rig.cloud.plasma(*kind, "list", "-o", "json")]
    leftovers += [str(path) for path in rig.deployment.directory.glob("h?/*/*flush-probe*")]
    rig.expect(not leftovers, f"left behind: {', '.join(leftovers) or 'nothing'}")


PARTS: Final = {
    "refusal": _refusal,
    "sound-cluster": _sound_cluster,
    "interrupted": _interrupted,
    "killed": _killed,
    "bundle": _bundle,
    "lying-drive": _lying_drive,
}
