"""The partial report of a run in progress, up to the last trial whose writes have been read back."""

from pathlib import Path

import msgspec

from plasmacloud.lab.engine.evidence import load_run, scenario_directories
from plasmacloud.lab.engine.recorder import Record, load_record
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.evaluation import judge_directory, judge_record
from plasmacloud.lab.registry.suites import JUDGED_SUITES
from plasmacloud.lab.report.html.page import PageInputs, render_page
from plasmacloud.verify.checks import Verdict, combine


def up_to_last_trial(record: Record) -> Record | None:
    """Return the record truncated to the finished trials, or None if no trial has finished."""
    if not record.readings:
        return None
    last = record.readings[-1]
    done = {event.trial for event in record.events if event.trial and event.at_ns <= last.began_ns}
    return msgspec.structs.replace(
        record,
        plan=msgspec.structs.replace(record.plan, trials=max(1, len(done))),
        events=[event for event in record.events if event.at_ns <= last.began_ns],
        history=[op for op in record.history if op.invoke_ns <= last.began_ns],
        statuses=[sample for sample in record.statuses if sample.at_ns <= last.began_ns],
    )


def page_so_far(root: Path) -> str:
    """Render the report of the run in progress in ``root``.

    Raises `UnreadableEvidence` if there is nothing to show yet, or if a file was only partly written.
    """
    run = load_run(root)
    begun = scenario_directories(root, run)
    results: list[ScenarioResult] = [judge_directory(directory) for directory in begun[:-1]]
    doing = ""
    if begun:
        doing = str(begun[-1].relative_to(root))
        if begun[-1].name not in JUDGED_SUITES:
            record = load_record(begun[-1])
            known = up_to_last_trial(record)
            if known is not None:
                results.append(judge_record(known, begun[-1]))
                doing += f", {known.plan.trials} of {record.plan.trials} trials"
    to_come = [name for name in run.scenarios if root / name not in begun]
    verdict = combine(result.verdict for result in results)
    if run.coverage.omitted:
        verdict = combine([verdict, Verdict.INCONCLUSIVE])
    under_way = f"In progress: {doing or 'startup'}." + (f" Remaining: {', '.join(to_come)}." if to_come else "")
    return render_page(root, PageInputs(run, verdict, False, (), results, under_way=under_way))
