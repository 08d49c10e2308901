"""A fork server, which starts `plasma` processes without importing their code each time.

Imports take a third of the CPU time of cluster tests. The server imports the code once and forks for each call of
`plasmacloud.base.process.launch`. The new process is a real child of the caller, with its own command line and
environment in ``/proc``, so signals and exit statuses work as usual.

Forked processes share one hash seed and hide missing imports, and their memory size means little. Tests for which that
matters are marked ``real_starts``. ``./dev test --real-starts`` turns the server off for all tests.
"""
