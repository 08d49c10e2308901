"""Parts of the distribution whose libraries are installed only when they are asked for."""

from importlib.util import find_spec

from plasmacloud.base.errors import ConfigError

FLAREDB_MODULES = ("cramjam", "duckdb", "numba", "numpy", "opentelemetry", "promql_parser", "pyarrow", "re2")


def flaredb_problem() -> str | None:
    """Why FlareDB cannot run here; None: it can."""
    missing = [name for name in FLAREDB_MODULES if find_spec(name) is None]
    return f"FlareDB needs {missing[0]} and the rest of its extra" if missing else None


def need_flaredb() -> None:
    """Raises `ConfigError` if it cannot."""
    if problem := flaredb_problem():
        raise ConfigError(problem, hint="in a checkout: pip install '.[flaredb]'")
