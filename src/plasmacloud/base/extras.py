"""Checks for optional dependencies (package extras)."""

from importlib.util import find_spec

from plasmacloud.base.errors import ConfigError

FLAREDB_MODULES = ("cramjam", "duckdb", "numba", "numpy", "opentelemetry", "pyarrow", "re2")


def flaredb_problem() -> str | None:
    """Return why FlareDB cannot run in this environment, or None if it can."""
    missing = [name for name in FLAREDB_MODULES if find_spec(name) is None]
    return f"FlareDB needs {missing[0]} and its other optional dependencies" if missing else None


def need_flaredb() -> None:
    """Raise `ConfigError` unless FlareDB's dependencies are installed."""
    if problem := flaredb_problem():
        raise ConfigError(problem, hint="in a checkout: pip install '.[flaredb]'")
