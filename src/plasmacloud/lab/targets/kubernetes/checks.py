"""The checks of the Kubernetes suite, as pure functions of the evidence."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise

from plasmacloud.lab.targets.kubernetes.observations import (
    CacheReads,
    Compacted,
    Listed,
    Observation,
    Streamed,
    Watched,
)
from plasmacloud.verify.checks import Check
from plasmacloud.verify.history import Op, acknowledged


def _check(name: str, observed: Sequence[object], findings: Iterable[str], measured: str, required: str) -> Check:
    return Check.of(name, findings, measured, required).needs(observed)


def check_lists(evidence: Sequence[Observation]) -> Check:
    """Check that every consistent list contains the object that was created before it."""
    lists = [each for each in evidence if isinstance(each, Listed)]
    stale = [f"trial {each.trial}: {each.key} was missing" for each in lists if not each.found]
    return _check("consistent-lists", lists, stale, f"{len(stale)} stale of {len(lists)} lists", "0 stale")


def check_cache(evidence: Sequence[Observation]) -> Check:
    """Check that the API server serves consistent lists from its cache, which it does only if it trusts the store."""
    counts = [each for each in evidence if isinstance(each, CacheReads)]
    served, fallen_back = sum(each.served for each in counts), sum(each.fallen_back for each in counts)
    findings = [] if served > fallen_back or not counts else ["the API server read most lists from the store"]
    return _check("lists-from-cache", counts, findings, f"{served} from the cache, {fallen_back} fell back", "most")


def check_streaming_lists(evidence: Sequence[Observation]) -> Check:
    """Check that every streaming list ends, and contains all objects that were created before it."""
    lists = [each for each in evidence if isinstance(each, Streamed)]
    findings = [
        f"trial {each.trial}: {each.problem or ', '.join(each.missing) + ' missing'}"
        for each in lists
        if each.problem or each.missing
    ]
    return _check("streaming-lists", lists, findings, f"{len(lists) - len(findings)} of {len(lists)} complete", "all")


def check_watch(history: Iterable[Op], evidence: Sequence[Observation], *, finished: bool) -> Check:
    """Check that the watch delivers every acknowledged object once and in order, without having to list again.

    Unless the run has ``finished``, the last objects may still have been on their way.
    """
    watched = [each for each in evidence if isinstance(each, Watched)]
    events = [each for each in watched if each.kind != "ERROR"]
    seen, newest = Counter(each.key for each in events), max((each.revision for each in events), default=0)
    findings = list(dict.fromkeys(f"the watch failed: {each.key}" for each in watched if each.kind == "ERROR"))
    findings += [f"{two.key} came after {one.key}" for one, two in pairwise(events) if two.revision <= one.revision]
    findings += [
        f"{op.key} was delivered {seen[op.key]} times"
        for op in acknowledged(history)
        if seen[op.key] != 1 and (finished or op.revision <= newest)
    ]
    return _check("watch", watched, findings, f"{len(events)} events", "every object once, in order")


def check_compaction(evidence: Sequence[Observation]) -> Check:
    """Check that the API server compacts the store after every fault."""
    waits = [each for each in evidence if isinstance(each, Compacted)]
    late = [f"trial {each.trial}: revision {each.revision} was not compacted" for each in waits if not each.done]
    return _check("compaction", waits, late, f"after {len(waits) - len(late)} of {len(waits)} faults", "after all")
