"""The report as JUnit XML for CI systems, with one test suite per scenario and one test case per check.

A failed check is a failure. Any other verdict except PASS is an error, so that it never appears green.
"""

import xml.etree.ElementTree as ET
from collections.abc import Sequence

from plasmacloud.base.printable import without_commands
from plasmacloud.lab.engine.coverage import Omission
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.verify.checks import Check, Verdict


def junit_xml(results: Sequence[ScenarioResult], started: str, omitted: Sequence[Omission] = ()) -> str:
    """Render the results as a JUnit XML document."""
    root = ET.Element("testsuites", name="plasma lab")
    totals = {"tests": 0, "failures": 0, "errors": 0}
    suites = [(f"{result.target}.{result.scenario}", result.checks) for result in results]
    for omission in omitted:
        untested = Check("tested", Verdict.INCONCLUSIVE, omission.cause, "the scenario runs", (str(omission),))
        suites.append((omission.name.replace("/", "."), [untested]))
    for name, checks in suites:
        counts = {
            "tests": len(checks),
            "failures": sum(check.verdict is Verdict.FAIL for check in checks),
            "errors": sum(check.verdict not in (Verdict.PASS, Verdict.FAIL) for check in checks),
        }
        suite = ET.SubElement(root, "testsuite", name=name, timestamp=started[:19])
        for key, value in counts.items():
            suite.set(key, str(value))
            totals[key] += value
        for check in checks:
            _case(suite, name, check)
    for key, value in totals.items():
        root.set(key, str(value))
    ET.indent(root)
    for element in root.iter():  # Findings quote server output, which may contain escape sequences.
        element.text = element.text and without_commands(element.text)
        element.attrib = {name: without_commands(value) for name, value in element.attrib.items()}
    return '<?xml version="1.0" encoding="utf-8"?>\n' + ET.tostring(root, encoding="unicode") + "\n"


def _case(suite: ET.Element, class_name: str, check: Check) -> None:
    case = ET.SubElement(suite, "testcase", classname=class_name, name=check.name)
    if check.verdict is Verdict.PASS:
        return
    tag = "failure" if check.verdict is Verdict.FAIL else "error"
    message = f"{check.verdict.value}: {check.measured} (threshold: {check.threshold})"
    ET.SubElement(case, tag, message=message, type=check.verdict.value).text = "\n".join(check.findings)
