"""Decides which steps an acceptance test takes on which machines, and when it must refuse. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from plasmacloud import __version__
from plasmacloud.cluster.members import ListedMachine
from plasmacloud.identity.projects import project_of
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.cluster.acceptance.observations import STEPS_OPTION, Step
from plasmacloud.lab.targets.cluster.acceptance.suites import Acceptance
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.maintenance.machine import NotNow
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.model.replica_status import ip_of
from plasmacloud.vmc.service.machine_loss import join_names
from plasmacloud.vmc.service.restart_outlook import RestartOutlook, describe_restarts, restart_outlook


@dataclass(frozen=True, kw_only=True)
class Options:
    """What the operator has asked for. Empty ``machines`` or ``only`` selects all."""

    machines: tuple[str, ...] = ()
    only: tuple[Step, ...] = ()
    pool: str = "default"
    allow_other_vms: bool = False
    power_off: str = field(default="", repr=False)
    power_on: str = field(default="", repr=False)
    pull_plug: bool = False
    backup_to: Path | None = None
    hold_s: float = 30.0
    within_s: float = 60.0
    rejoin_s: float = 600.0


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The steps and the endangered VMs, both by machine, that the operator is asked to agree to."""

    options: Options
    members: tuple[ListedMachine, ...]
    steps: dict[str, tuple[Step, ...]]
    other_vms: dict[str, list[str]]
    tests_backup: bool
    untested: list[str]
    restarts: dict[str, RestartOutlook | None] = field(default_factory=dict)

    def describe(self) -> list[str]:
        lines = [f"The test runs Linux guests in a project of its own, in the pool {self.options.pool!r}."]
        for machine, steps in self.steps.items():
            lines.append(f"  {machine}: {', '.join(steps)}")
            if vms := self.other_vms.get(machine):
                lines.append(f"      THIS ALSO HITS these VMs or their replicas: {', '.join(vms)}")
        lines += ["  finally: backup and restore"] if self.tests_backup else []
        lines.append(f"Machines fail one at a time. A kill, freeze or partition ends after {self.options.hold_s:g} s.")
        lines += [f"{sentence}." for sentence in describe_restarts(self.restarts)]
        return [*lines, *(f"Not tested: {text}" for text in self.untested)]

    def for_lab(self) -> ScenarioPlan:
        """Return the plan as the evidence records it."""
        steps = [step for steps in self.steps.values() for step in steps] + [Step.BACKUP] * self.tests_backup
        return ScenarioPlan(
            target=Acceptance.target,
            target_version=__version__,
            traits=ChainFire().traits(),
            scenario=Acceptance.name,
            trials=max(1, sum(step.is_trial for step in steps)),
            nodes=len(self.members),
            clients=1,
            rate_per_s=20,
            seed=0,
            thresholds=dict.fromkeys(("rto_p50_ms", "rto_max_ms"), self.options.within_s * 1e3),
            min_traffic=20,
            hold_s=self.options.hold_s,
            recovery_deadline_s=self.options.rejoin_s,
            options={STEPS_OPTION: " ".join(steps)},
        )


def make_plan(options: Options, home: str, members: Sequence[ListedMachine], now: Snapshot, leftover: str = "") -> Plan:
    """Plan a test that runs on ``home``. ``leftover`` is the project of an earlier test. Raises `NotNow`."""
    _check_cluster(options, members, now)
    wanted = [step for step in Step if step in options.only or not options.only]
    chosen = [member for member in members if member.name in options.machines or not options.machines]
    untested = []
    if skipped := [step for step in Step if step not in wanted] + [it.name for it in members if it not in chosen]:
        untested.append(", ".join(skipped))
    if Step.POWER_CUT in wanted and not (options.power_off or options.pull_plug):
        wanted.remove(Step.POWER_CUT)
        untested.append("power cuts, which show whether drives honour flushes; add --pull-plug or --power-off")
    steps = {}
    for name in (member.name for member in chosen):
        impossible = {Step.BACKUP} if name in now.inventory.hosts else {Step.BACKUP, Step.MIGRATION}
        if name == home and Step.POWER_CUT in wanted:
            impossible.add(Step.POWER_CUT)
            untested.append(
                f"the power cut of {home}; repeat on another machine with --machine {home} --only power-cut"
            )
        if possible := tuple(step for step in wanted if step not in impossible):
            steps[name] = possible
    if not steps and Step.BACKUP not in wanted:
        raise NotNow("these options leave nothing to test", hint=f"not tested: {untested[-1]}")
    for name in steps:
        if name in now.inventory.hosts and now.inventory.hosts[name].closed:
            raise NotNow(f"{name} is drained, so it cannot run the guest", hint=f"plasma host undrain {name}")
    hit = [member for member in chosen if any(step.is_fault for step in steps.get(member.name, ()))]
    others = {it.name: vms for it in hit if (vms := other_vms(it, now, leftover))}
    if others and not options.allow_other_vms:
        held = "; ".join(f"{name} has {join_names(vms)}" for name, vms in others.items())
        hint = "select empty machines with --machine, or pass --allow-other-vms to let those VMs crash and fail over"
        raise NotNow(f"the test would hit other VMs or their replicas: {held}", hint=hint)
    return Plan(
        options=options,
        members=tuple(members),
        steps=steps,
        other_vms=others,
        tests_backup=Step.BACKUP in wanted,
        untested=untested,
        restarts={name: restart_outlook(now.inventory, name) for name in steps},
    )


def _check_cluster(options: Options, members: Sequence[ListedMachine], now: Snapshot) -> None:
    names = [member.name for member in members]
    for name in options.machines:
        if name not in names:
            raise NotNow(f"{name} is not a member of this cluster", hint=f"its members are {', '.join(names)}")
    for member in members:
        if member.status is None:
            raise NotNow(f"{member.name} is offline", hint="see `plasma cluster members`")
    if len(members) < 3 or sum(name in now.inventory.hosts for name in names) < 2:
        raise NotNow("a failover needs three machines, of which two run VMs", hint="add one with `plasma cluster join`")
    if not any("identity" in member.roles for member in members):
        raise NotNow("the test's project needs an identity server", hint="add [identity] to a machine's server.toml")
    if options.pool not in now.inventory.pools:
        raise NotNow(f"there is no pool {options.pool!r}", hint="choose one from `plasma pool list` with --pool")
    if now.failover_suspended:
        raise NotNow("failover is suspended", hint="see `plasma status`")


def other_vms(member: ListedMachine, now: Snapshot, project: str) -> list[str]:
    """Return the VMs outside ``project`` that run on a machine, are moving to it, or have a replica on it."""

    def is_here(name: str, address: str) -> bool:  # A role can be configured with a name of its own.
        return name == member.name or ip_of(address) in member.addresses.values()

    hosts = {name for name, it in now.inventory.hosts.items() if is_here(name, it.record.console if it.record else "")}
    servers = {name for name, server in now.disks.servers.items() if is_here(server.host, server.address)}
    names = {copies.vm for copies in now.disks.copies.values() if servers & {*copies.complete, copies.joining}}
    for vm in now.inventory.vms.values():
        if vm.owner is not None and vm.owner.phase is not Phase.STOPPED and hosts & {vm.owner.host, vm.owner.next_host}:
            names.add(vm.name)
    return sorted(name for name in names if project_of(name) != project)


def check_still_agreed(plan: Plan, machine: str, now: Snapshot, project: str) -> None:
    """Raise `NotNow` if a machine has received a VM or a replica that the confirmed plan did not name."""
    member = next(each for each in plan.members if each.name == machine)
    agreed = {vm for vms in plan.other_vms.values() for vm in vms}
    if new := [vm for vm in other_vms(member, now, project) if vm not in agreed]:
        raise NotNow(f"{machine} has received {join_names(new)} since the plan was confirmed")
