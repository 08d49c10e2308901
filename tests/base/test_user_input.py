"""Files and values as users really save and type them."""

from pathlib import Path

import click
import pytest
import yaml
from click.testing import CliRunner

from plasmacloud.backup.encryption import read_key
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.documents import load_json, load_yaml
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.units import parse_duration
from plasmacloud.cli.common.password_input import read_password
from plasmacloud.cli.common.settings import Settings
from plasmacloud.cli.main import cli
from plasmacloud.common.http_api.token_file import read_token
from support.cli import invoke

SECRET = "ab" * 32


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("ending", ["", "\n", "\r\n"])
def test_secrets_are_read_as_any_editor_saves_them(tmp_path: Path, encoding: str, ending: str) -> None:
    file = tmp_path / "secret"
    file.write_bytes((SECRET + ending).encode(encoding))
    assert read_password(file) == read_token(file) == read_key(file).hex() == SECRET


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le"])
def test_other_encodings_are_refused(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "file").write_bytes("größe".encode(encoding))
    with pytest.raises(ConfigError, match="not text in UTF-8"):
        read_text_file(tmp_path / "file")


def test_repeated_keys_are_refused() -> None:
    with pytest.raises(yaml.YAMLError, match=r"'web' appears twice(.|\n)*line 3"):
        load_yaml("vm:\n  web: {cpus: 1}\n  web: {cpus: 2}\n")
    with pytest.raises(ValueError, match="'Effect' appears twice"):
        load_json('[{"Effect": "Deny", "Effect": "Allow"}]')
    assert load_yaml("a: &a {x: 1, y: 1}\nb: {<<: *a, x: 2}")["b"] == {"x": 2, "y": 1}
    assert load_yaml("") is None


def test_durations_accept_weeks_and_years() -> None:
    assert (parse_duration("2w"), parse_duration("1y")) == (14 * 86400, 365 * 86400)


def test_a_tilde_is_expanded_or_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert invoke("backup", "key", "~/key").exit_code == 0
    assert (tmp_path / "key").exists()
    assert "unknown home directory" in invoke("backup", "key", "~no-such-user/key").stderr


@pytest.mark.parametrize(("flag", "expected"), [(False, "ann:typed"), (True, "ann")])
def test_only_the_password_file_flag_overrides_a_typed_password(flag: bool, expected: str) -> None:
    arguments = ["--endpoints", "127.0.0.1:9", "--user", "ann:typed", *(["--password-file", "f"] if flag else [])]
    with (
        CliRunner().isolation(env={"PLASMA_PASSWORD_FILE": "f"}),
        cli.make_context("plasma", [*arguments, "version"]) as ctx,
    ):
        click.Command.invoke(cli, ctx)
        assert isinstance(ctx.obj, Settings)
        assert ctx.obj.user == expected
