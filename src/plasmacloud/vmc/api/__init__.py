"""The HTTP API of PlasmaVMC, under ``/v1``.

The API runs as a separate process, `plasma vm serve`, rather than in each host's agent. It needs only the store, so any
number of instances can run, close to their callers. This keeps the agents small and quick to restart, which failovers
depend on, and keeps token and certificate checks out of them.
"""
