"""A service scenario adopts orphans, and leaves neither zombies nor that role to the next scenario."""

import os
import signal
import subprocess

from plasmacloud.base.process_tree import Orphans, relations
from support.wait import DEADLINE_S


def start_orphan():
    return int(subprocess.check_output(["sh", "-c", "sleep 60 >&- & echo $!"], timeout=DEADLINE_S))


def test_ending_the_subreaper_removes_its_orphans_and_adopts_no_more():
    orphans = Orphans(set())
    running, exited = start_orphan(), start_orphan()
    os.kill(exited, signal.SIGKILL)
    os.waitid(os.P_PID, exited, os.WEXITED | os.WNOWAIT)
    assert orphans.end() == [running]
    assert not {running, exited} & relations(zombies=True).keys()

    later = start_orphan()
    parent, _ = relations()[later]
    os.kill(later, signal.SIGKILL)
    assert parent != os.getpid()


def test_a_daemon_that_appears_during_the_search_is_found(monkeypatch):
    orphans, daemons, listdir = Orphans(set()), [], os.listdir

    def list_and_then_fork(path):
        names = listdir(path)
        if not daemons:
            daemons.append(start_orphan())
        return names

    monkeypatch.setattr(os, "listdir", list_and_then_fork)
    try:
        assert orphans.find() == [daemons[0]]
    finally:
        orphans.end()
