"""A simulated operating system, on which blocking and asynchronous production code runs unchanged under a seed.

The standard library's clocks, randomness, threads, sockets and files are substituted for the duration of a run. Only
simulated threads see the substitutes. There is no TLS, no ``fork`` and no signal.
"""

from plasmacloud.sim.kernel.kernel import Kernel
from plasmacloud.sim.kernel.machine import Machine, Process
from plasmacloud.sim.kernel.threads import current_process

__all__ = ["Kernel", "Machine", "Process", "current_process"]
