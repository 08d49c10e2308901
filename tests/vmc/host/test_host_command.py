"""`plasma host run` refuses what cannot work before anything is started, and says what to do."""

from pathlib import Path

import pytest
from click.testing import Result

from support.cli import invoke


def run(directory: Path, *more: str) -> Result:
    return invoke("host", "run", "--name", "h1", "--data-dir", str(directory / "h1"), *more)


@pytest.mark.parametrize(
    ("more", "status", "said"),
    [
        (("--listen", "0.0.0.0:7390"), 6, "--insecure"),
        (("--listen", "localhost"), 6, "host:port"),
        (("--lease", "500ms"), 6, "whole number of seconds"),
        (("--lease", "3"), 2, "not a duration"),
        (("--cpus", "0"), 2, "--cpus"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_invalid_flags_are_refused_before_anything_is_created(
    tmp_path: Path, more: tuple[str, ...], status: int, said: str
) -> None:
    result = run(tmp_path, *more)
    assert result.exit_code == status
    assert said in result.stderr
    assert not (tmp_path / "h1").exists()


def test_the_help_explains_the_keeper_and_signals_with_an_example() -> None:
    text = invoke("host", "run", "--help").output
    for word in ("keeper", "SIGTERM", "SIGKILL", "plasma host run --name h2"):
        assert word in text
    assert "agent" not in invoke("host", "--help").output
