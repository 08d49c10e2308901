"""The setting ``min-failure-timeout`` reaches every role, and only ever lengthens a timeout."""

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.failure_timeouts import VARIABLE, failure_timeout_s
from plasmacloud.cli.cluster.roles import read_server


def test_the_minimum_lengthens_only_shorter_timeouts(tmp_path, monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    assert failure_timeout_s(3) == 3
    file = tmp_path / "server.toml"
    file.write_text('min-failure-timeout = "7500ms"\n[store]\n[pool]\n')
    (value,) = {role.environment[VARIABLE] for role in read_server(file)[1]}
    monkeypatch.setenv(VARIABLE, value)
    assert [failure_timeout_s(3), failure_timeout_s(15.0)] == [8, 15.0]


def test_a_minimum_without_a_unit_is_refused_with_its_line(tmp_path):
    file = tmp_path / "server.toml"
    file.write_text('min-failure-timeout = "10"\n[store]\n')
    with pytest.raises(ConfigError, match=r"toml: min-failure-timeout: '10' is not a duration"):
        read_server(file)
