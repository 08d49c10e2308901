"""The page of a run in progress, which evaluates only finished trials."""

import threading
import urllib.error
import urllib.request
from pathlib import Path

import msgspec
import pytest
from lab_handmade import good_record, write_record

from plasmacloud.lab.engine.evidence import RUN, describe_run
from plasmacloud.lab.evaluation import judge_record
from plasmacloud.lab.report.live_page import make_server
from plasmacloud.lab.report.partial import page_so_far, up_to_last_trial
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import UnreadableEvidence
from support.wait import DEADLINE_S


def test_an_unfinished_trial_is_not_evaluated(tmp_path: Path) -> None:
    record = good_record(3)
    planned = msgspec.structs.replace(record.plan, trials=9)
    found = up_to_last_trial(msgspec.structs.replace(record, plan=planned))
    assert found is not None
    assert found.plan.trials == 3
    assert judge_record(found, tmp_path).verdict is Verdict.PASS
    assert up_to_last_trial(msgspec.structs.replace(record, readings=[])) is None


def test_the_live_page_shows_the_progress_of_the_run(tmp_path: Path) -> None:
    server = make_server(tmp_path, 0)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}/"

    def page() -> tuple[str, str | None]:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:
            return answer.read().decode(), answer.headers["Refresh"]

    try:
        assert page() == ("The run is starting.", "2")
        run = describe_run(["plasma"], 1, tmp_path, ["etcd/leader-kill", "etcd/pause"], "0")
        (tmp_path / RUN).write_bytes(msgspec.json.encode(run))
        write_record(tmp_path / "etcd/leader-kill", good_record())
        text, again = page()
        assert "PASS so far" in text
        assert "In progress: etcd/leader-kill, 2 of 2 trials. Remaining: etcd/pause." in text
        assert again == "10"
        with pytest.raises(urllib.error.HTTPError, match="404"):
            urllib.request.urlopen(f"{url}run.json", timeout=DEADLINE_S)
    finally:
        server.shutdown()
        server.server_close()


def test_there_is_no_page_before_there_is_a_run(tmp_path: Path) -> None:
    with pytest.raises(UnreadableEvidence):
        page_so_far(tmp_path)
