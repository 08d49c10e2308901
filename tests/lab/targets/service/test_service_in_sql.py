"""Files that ask their service in SQL, and what `plasma lab init` makes of the answers about readiness and leaders."""

from pathlib import Path

import pytest

from plasmacloud.lab.targets.service.target_file import BadTargetFile, make_target
from plasmacloud.lab.targets.service.template import Answers, render

SQL = render(Answers("shop", "cat {port}", 3, "sql"), "target.toml", "client.py")


@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ("database = ", "# database = ", "needs a setting above all sections"),
        ("{host}:{port}/postgres", "db.example:5432/postgres", "must be the URL of a node's database"),
        ("key = '{key}'", "key = '{kye}'", "unknown placeholder {kye}"),
        ("# [leader]", '[leader]\nsql = "SELECT NOT pg_is_in_recovery()"', "set the leader's reply"),
    ],
)
def test_sql_target_errors_are_reported_with_their_line(right, wrong, said) -> None:
    with pytest.raises(BadTargetFile) as raised:
        make_target(SQL.replace(right, wrong), Path(), "target.toml")
    assert any(said in each for each in raised.value.mistakes)


def test_the_answers_to_init_become_readiness_and_leader_probes() -> None:
    said = Answers("shop", "cat {port}", 3, "sql", ready='pg_isready -p "{port}"', leader="GET :{peer_port}/primary")
    target = make_target(render(said, "target.toml", "client.py"), Path(), "target.toml")
    assert (target.definition.ready.command, target.definition.leader.http) == (said.ready, said.leader)
    assert target.lacks("leader-kill") is None
