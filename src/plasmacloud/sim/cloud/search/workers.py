"""Runs plans in worker processes, so that a run depends on nothing but its plan and the source code.

The product iterates over sets of strings, so workers have a fixed ``PYTHONHASHSEED``. It also has caches and counters
in module globals, so a worker forks for each run.
"""

import contextlib
import gc
import os
import queue
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.process import die_with_parent
from plasmacloud.sim.cloud.search import coverage
from plasmacloud.sim.cloud.search.plan import Plan
from plasmacloud.sim.cloud.search.run import Outcome, run_plan

Run = Callable[[Plan], Outcome]


@contextlib.contextmanager
def workers(count: int = 1, *, shows_log: bool = False, covers: bool = False) -> Iterator[Run]:
    """Yield a function that runs a plan, and that ``count`` threads can call at once.

    With ``covers``, outcomes list the lines that were reached, and each worker takes a few seconds longer to start.
    """
    idle: queue.SimpleQueue[subprocess.Popen[bytes]] = queue.SimpleQueue()

    def run(plan: Plan) -> Outcome:
        worker = idle.get()
        assert worker.stdin
        assert worker.stdout
        try:
            os.write(worker.stdin.fileno(), msgspec.json.encode(plan) + b"\n")
            return msgspec.json.decode(worker.stdout.readline(), type=Outcome)
        except (OSError, msgspec.DecodeError):
            raise PlasmaError(f"a worker of the simulator has died during {plan.profile} seed {plan.seed}") from None
        finally:
            idle.put(worker)

    script = f"from {coverage.__name__} import instrument; instrument(); " * covers
    script += f"from {__name__} import serve; serve({os.getpid()}, shows_log={shows_log})"
    command = [sys.executable, "-P", "-c", script]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PLASMA_")}
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            worker = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=environment | {"PYTHONHASHSEED": "0"},
                process_group=0,  # Ctrl-C reaches only the parent.
            )
            idle.put(stack.enter_context(worker))
            stack.callback(worker.kill)
        yield run


def serve(parent: int, *, shows_log: bool) -> None:
    """Answer each plan on the standard input with its outcome."""
    die_with_parent(parent)
    gc.disable()  # After a run, no finalizer of a simulated object may see the real operating system.
    gc.freeze()
    worker = os.getpid()
    for line in sys.stdin.buffer:
        plan = msgspec.json.decode(line, type=Plan)
        if not (child := os.fork()):
            try:
                die_with_parent(worker)
                _reply(run_plan(plan, shows_log=shows_log))
                os._exit(0)
            finally:
                traceback.print_exc()
                os._exit(1)
        if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
            _reply(Outcome(plan, rule="no-crash", text=f"no-crash: the process of the run ended with status {status}"))


def _reply(outcome: Outcome) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(outcome) + b"\n")
    sys.stdout.buffer.flush()
