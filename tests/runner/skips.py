"""The plugin behind ``--strict-skips``: a skip is a failure, unless ``tests/allowed_skips.toml`` lists it."""

import tomllib
from pathlib import Path

import pytest

ALLOWED = Path(__file__).parents[1] / "allowed_skips.toml"


class StrictSkips:
    def __init__(self):
        self._allowed = tomllib.loads(ALLOWED.read_text())["skip"]

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self):
        return self._judge((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self):
        return self._judge((yield))

    def _judge(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            message = report.longrepr[2].removeprefix("Skipped: ")
            if not any(
                report.nodeid.startswith(each["tests"]) and message == each["message"] for each in self._allowed
            ):
                report.outcome = "failed"
                report.longrepr = f"This skip is not listed in tests/{ALLOWED.name}: {message}"
        return report
