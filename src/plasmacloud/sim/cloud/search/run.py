"""Carries out one plan."""

import asyncio
import random
import sys
import time
import traceback

import msgspec

from plasmacloud.base.logging import Facts
from plasmacloud.sim.cloud.search.coverage import reached_lines
from plasmacloud.sim.cloud.search.known_failures import known_failure
from plasmacloud.sim.cloud.search.plan import Plan, profile_named
from plasmacloud.sim.kernel import Kernel, Process
from plasmacloud.sim.violation import Violation
from plasmacloud.sim.watchdog import watchdog

_CPU_LIMIT_S = 300.0


class Outcome(msgspec.Struct):
    """The result of a run. If it failed, ``rule`` names the broken rule, and ``known`` the known failure, if any."""

    plan: Plan
    rule: str = ""
    text: str = ""
    known: str = ""
    steps: list[str] = []  # a line for each step that was begun
    states: dict[str, int] = {}
    reached: dict[str, list[int]] = {}  # see `coverage`
    digest: str = ""
    simulated_s: float = 0.0
    cpu_s: float = 0.0


def run_plan(plan: Plan, *, shows_log: bool = False) -> Outcome:
    """Run a plan in this process. For an exact replay, use `workers` instead."""
    kernel, outcome, began_s = Kernel(plan.seed), Outcome(plan), time.process_time()
    world, note = kernel.world, kernel.trace.note

    def show(who: str, what: str) -> None:
        sys.stderr.write(f"{world.now_s:11.6f} {who:<12} {what}\n")
        note(who, what)

    def check_log(process: Process, event: str, facts: Facts) -> None:
        if event == "refused a step that violates an invariant":
            kernel.fail(Violation("invariants-hold", f"{process} {event}: {facts}"))

    async def take_steps() -> None:
        if shows_log:
            kernel.patch(kernel.trace, "note", show)
        kernel.on_log.append(check_log)
        cloud = profile_named(plan.profile)(kernel)
        await cloud.start()
        for step in plan.steps:
            await asyncio.sleep(step.pause_s)
            outcome.steps.append(f"{world.now_s:9.3f} s  {step.kind}")
            choice = await cloud.steps[step.kind][1](cloud, random.Random(step.seed))
            outcome.steps[-1] += f": {choice}" if choice else ""
            kernel.trace.note("STEP", outcome.steps[-1].lstrip())
        kernel.trace.note("STEP", "all faults end")
        await cloud.finish()

    try:
        with watchdog(_CPU_LIMIT_S):
            kernel.run(take_steps)
    except Violation as violation:
        cause = traceback.format_exception(violation.__cause__) if violation.__cause__ else ()
        outcome.rule, outcome.text = violation.rule, f"{violation}\n{''.join(cause)}".strip()
    except Exception:  # noqa: BLE001 - a bug in a step or a check is a failure of this seed
        outcome.rule, outcome.text = "no-crash", f"no-crash: {traceback.format_exc()}"
    outcome.states, outcome.digest = kernel.trace.counts, kernel.trace.digest()
    outcome.reached = reached_lines()
    outcome.known = known_failure(outcome.rule, outcome.states)
    outcome.simulated_s, outcome.cpu_s = world.now_s, time.process_time() - began_s
    return outcome
