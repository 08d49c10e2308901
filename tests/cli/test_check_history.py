"""`plasma lab check-history`: verdicts are exit codes."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cli.lab.check_history import check_history
from plasmacloud.verify.files import encode_lines
from plasmacloud.verify.history import Outcome
from plasmacloud.verify.registers import Kind, RegisterOp

GOOD = """\
INFO  jepsen.util - 0\t:invoke\t:write\t4
INFO  jepsen.util - 0\t:ok\t:write\t4
INFO  jepsen.util - 0\t:invoke\t:read\tnil
INFO  jepsen.util - 0\t:ok\t:read\t4
"""


@pytest.fixture
def history(tmp_path: Path) -> Path:
    path = tmp_path / "history.log"
    path.write_text(GOOD)
    return path


def test_a_linearizable_history_exits_0(history: Path) -> None:
    ran = CliRunner().invoke(check_history, [str(history)])
    assert ran.exit_code == 0, ran.output
    assert ran.output.startswith("linearizable: 2 operations (0 of unknown outcome) on 1 keys, model register")


def test_a_non_linearizable_history_exits_1_with_an_explanation(history: Path, tmp_path: Path) -> None:
    history.write_text(GOOD.replace(":read\t4", ":read\t5"))
    page = tmp_path / "page.html"
    ran = CliRunner().invoke(check_history, [str(history), "--html", str(page)])
    assert ran.exit_code == 1
    assert "client 0: read -> 5" in ran.output
    assert "not linearizable: 2 operations" in ran.output
    assert "<svg" in page.read_text()


def test_an_unwritable_html_path_is_reported(history: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot write"):
        CliRunner().invoke(
            check_history, [str(history), "--html", str(tmp_path / "none" / "page.html")], catch_exceptions=False
        )


def test_an_undecided_search_exits_4(history: Path) -> None:
    ran = CliRunner().invoke(check_history, [str(history), "--max-steps", "1"])
    assert ran.exit_code == 4
    assert "unknown, search stopped after more than 1 steps" in ran.output


def test_files_with_a_bom_utf_16_or_crlf_are_accepted(history: Path) -> None:
    for encoding in ("utf-8-sig", "utf-16"):
        history.write_bytes(GOOD.replace("\n", "\r\n").encode(encoding))
        ran = CliRunner().invoke(check_history, [str(history)])
        assert ran.exit_code == 0, ran.output


def test_an_invalid_history_file_exits_8(history: Path) -> None:
    for text in ("dear diary\n", "", "0 :invoke :write 1\n"):
        history.write_text(text)
        ran = CliRunner().invoke(check_history, [str(history)])
        assert isinstance(ran.exception, PlasmaError)
        assert ran.exception.exit_code == 8


def test_history_files_written_by_the_lab_can_be_checked(tmp_path: Path) -> None:
    def attempt(seq: int, kind: Kind, **facts: object) -> RegisterOp:
        begin_ns = 10 * seq
        return RegisterOp(1, 0, seq, "n1", "lab-register/0", kind, begin_ns, begin_ns + 5, Outcome.OK, **facts)

    path = tmp_path / "registers.jsonl"
    write = attempt(1, Kind.WRITE, value="a", executed=True, revision=7)
    path.write_bytes(encode_lines([write, attempt(2, Kind.READ, seen="a", seen_revision=7)]))
    assert CliRunner().invoke(check_history, [str(path)]).exit_code == 0
    path.write_bytes(encode_lines([write, attempt(2, Kind.READ, seen="a", seen_revision=6)]))
    assert CliRunner().invoke(check_history, [str(path)]).exit_code == 1
