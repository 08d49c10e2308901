"""Remove each sync call, permission check or term of a condition in turn, and expect one of the nearest tests to fail.

The mutations are made in a temporary copy of the sources. tests/mutation/KIND.toml names the nearest tests, and lists
the removals that may survive, each with its reason. Conditions are mutated only in the sources that it names.

Exit status: 0 if exactly the listed removals survive, 1 otherwise.
"""

import argparse
import json
import shutil
import sys
import tempfile
import tomllib
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from tools.long_command import ROOT, interrupt_on_signals, run
from tools.mutation.conditions import instrument_conditions
from tools.mutation.sites import KINDS, Site, instrument

_TEST_EQUIPMENT = ("acceptance/", "lab/", "local_cluster/", "sandbox/", "sim/", "verify/")
_MODULE_S = 3600.0
Verdicts = dict[Site, str | None]
"""For each site that a test reached: the test that failed without it, or None."""


def copy_with_switches(package: Path, target: Path, kind: str = "", prefixes: Sequence[str] = ("",)) -> list[Site]:
    """Copy a package into ``target``, instrument the files with one of these prefixes, and return their sites."""
    copy = shutil.copytree(package, target / package.name)
    add_switches = instrument_conditions if kind == "condition" else instrument
    sites: list[Site] = []
    for path in sorted(copy.rglob("*.py")):
        file = str(path.relative_to(copy))
        if file.startswith(tuple(prefixes)) and not file.startswith(_TEST_EQUIPMENT):
            source, found = add_switches(file, path.read_text(), len(sites))
            if found:
                path.write_text(source)
                sites += found
    shutil.copy(Path(__file__).with_name("switch.py"), target / "mutation_switch.py")
    (target / "switches").write_bytes(bytes(len(sites) + 1))
    return sites


def try_mutants(copy: Path, sites: Sequence[Site], tests: Sequence[str]) -> Verdicts:
    """Try the sites against the tests that these arguments of pytest select."""
    file = copy / "verdicts"
    file.unlink(missing_ok=True)
    pytest = [sys.executable, "-m", "pytest", "-xqq", "--tb=native", "-p", "tools.mutation.plugin"]
    mutants = json.dumps({site.name: site.number for site in sites})
    options = [f"--mutants={mutants}", f"--verdicts={file}", f"--basetemp={copy / 't'}"]
    if not run(["env", f"PYTHONPATH={copy}", *pytest, *options, *tests], _MODULE_S):
        raise SystemExit(f"mutation: {tests[0]} could not be run")
    verdicts = json.loads(file.read_text())
    return {site: verdicts[str(site.number)] for site in sites if str(site.number) in verdicts}


def problems(sites: Sequence[Site], verdicts: Verdicts, survivors: Mapping[str, str]) -> list[str]:
    """Describe the survivors that are not listed, and the entries of the list that match no survivor."""
    alive = [site for site in sites if not verdicts.get(site)]
    unlisted = [site for site in alive if not any(fnmatchcase(site.name, pattern) for pattern in survivors)]
    outdated = [pattern for pattern in survivors if not any(fnmatchcase(site.name, pattern) for site in alive)]
    return [
        *(f"{'SURVIVED' if site in verdicts else 'NOT REACHED'}: {site.name} (line {site.line})" for site in unlisted),
        *(f"LISTED, BUT NO SURVIVOR: {pattern}" for pattern in outdated),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tools.mutation", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("files", nargs="*", metavar="FILE", help="files or folders below src/plasmacloud")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="run these tests instead of the nearest ones")
    parser.add_argument("--list", action="store_true", help="show the sites, and run nothing")
    given = parser.parse_args()
    settings = tomllib.loads((ROOT / "tests" / "mutation" / f"{given.kind}.toml").read_text())
    named = {source for sources in settings["tests"].values() for source in sources}
    prefixes = tuple(file.removeprefix("src/plasmacloud/") for file in given.files)
    prefixes = prefixes or (tuple(named) if given.kind == "condition" else ("",))
    nearest = {path: [""] for path in given.tests} if given.tests else settings["tests"]
    interrupt_on_signals()
    verdicts: Verdicts = {}
    with tempfile.TemporaryDirectory() as copy:
        sites = copy_with_switches(ROOT / "src" / "plasmacloud", Path(copy), given.kind, prefixes)
        if not (sites := [site for site in sites if site.kind == given.kind]):
            parser.error(f"these files have no sites of the kind {given.kind}")
        if given.list:
            print("\n".join(f"{site.name} (line {site.line})" for site in sites))
            return 0
        for tests, sources in nearest.items():
            if alive := [site for site in sites if site.file.startswith(tuple(sources)) and not verdicts.get(site)]:
                # The fork server can only serve the process that started it, and each run is a new process.
                verdicts |= try_mutants(Path(copy), alive, [tests, "--real-starts"])
    listed = {pattern: reason for pattern, reason in settings["survivors"].items() if pattern.startswith(prefixes)}
    found = problems(sites, verdicts, listed)
    detected = sum(map(bool, verdicts.values()))
    print(*found, f"mutation: {detected} of {len(sites)} removals were detected; {len(found)} problems", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
