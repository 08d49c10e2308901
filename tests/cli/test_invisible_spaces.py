"""A syntax error in a user's file names its line, also if the character only looks like a space."""

import re

import pytest

from support.cli import Cli


@pytest.mark.parametrize(
    ("name", "text", "command"),
    [
        ("vms.toml", '[vm.db]\nimage =\xa0"debian"\n', "vm apply"),
        ("vms.yaml", "vm:\n  db:\xa0x\n    cpus: 2\n", "vm apply"),
        ("networks.toml", '[network.lan]\nsubnet =\xa0"10.8.0.0/24"\n', "network apply"),
        ("server.toml", '\nname =\xa0"n1"\n', "server --check --config"),
        ("member.toml", '\nname =\xa0"n1"\n', "chainfire serve --config"),
        ("target.toml", '\nname =\xa0"shop"\n', "lab check --no-start"),
    ],
)
def test_a_syntax_error_names_the_line_of_a_non_breaking_space(tmp_path, name, text, command):
    (tmp_path / name).write_text(text)
    result = Cli()(*command.split(), tmp_path / name)
    assert result.exit_code
    assert re.search(r"at line 2, column|yaml:3: ", " ".join((result.stdout + result.stderr).split()))
