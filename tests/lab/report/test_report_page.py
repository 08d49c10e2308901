"""The report page is self-contained and deterministic, escapes its input, and works in a browser."""

import re
import struct
import subprocess
import sys
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from lab_handmade import MS, good_record, write_record

from plasmacloud import __version__
from plasmacloud.cli.lab.commands import lab
from plasmacloud.lab.engine.evidence import MANIFEST, REPORT_HTML, RUN, RunInfo, write_manifest
from plasmacloud.lab.engine.recorder import LOGS, Record
from plasmacloud.lab.report.baseline import keep_baseline, kept_baseline, read_baseline
from plasmacloud.lab.report.report import Report, build_report, recheck, report_figure, report_page, write_report
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import Note, Stopped
from plasmacloud.verify.files import UnreadableEvidence
from plasmacloud.verify.history import Op, Outcome
from support.browser import chromium, needs_chromium, new_page, observe

ONE = "chainfire/leader-kill"
OTHER = "etcd/leader-kill"
HOSTILE = "</script></svg></pre><script>document.title='owned'</script><img src=x onerror=\"document.title='owned'\">"
RUN_INFO = RunInfo(
    format=1,
    started="2026-01-02T03:04:05.000+00:00",
    monotonic_ns=0,
    command=["plasma", "lab", "run"],
    seed=7,
    plasmacloud=__version__,
    commit="0123456789",
    python="CPython 3.11",
    kernel="Linux 6",
    machine="x86_64",
    cpu_count=2,
    cpu_model="a processor",
    memory_mib=4096,
    load_average=0.5,
    file_system="ext4",
    scenarios=[],
)


def evidence(root: Path, records: dict[str, Record], **changes: object) -> Report:
    """Write a complete evidence directory and return its report."""
    info = msgspec.structs.replace(RUN_INFO, **{"scenarios": list(records), **changes})
    root.mkdir(exist_ok=True)
    (root / RUN).write_bytes(msgspec.json.encode(info))
    for name, record in records.items():
        write_record(root / name, record)
    return seal(root)


def seal(root: Path) -> Report:
    report, unreadable = build_report(root)
    assert unreadable == []
    write_report(root, report)
    write_manifest(root)
    return report


def text_of(page: str) -> str:
    return " ".join(re.sub(r"<[^>]+>", " ", page).split())


class Outline(HTMLParser):
    """Elements that must be balanced, ids, links and addresses of a page."""

    VOID = frozenset({"meta", "br", "hr", "link", "col", "wbr"})

    def __init__(self, page: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.ids: list[str] = []
        self.targets: set[str] = set()
        self.addresses: list[str] = []
        self.handlers: list[str] = []
        self.feed(page)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in self.VOID:
            self.open.append(tag)
        for name, value in attrs:
            self.handlers += [name] * (name.startswith("on") or name == "style")
            if name == "id":
                self.ids.append(value or "")
            elif name == "href" and (value or "").startswith("#"):
                self.targets.add((value or "")[1:])
            elif name in ("href", "src", "action", "data", "srcset", "poster"):
                self.addresses.append(value or "")

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


# -- the file ----------------------------------------------------------------------------------------------------------


def test_the_report_page_is_self_contained(tmp_path: Path) -> None:
    evidence(tmp_path, {ONE: good_record(target="chainfire")})
    page = (tmp_path / REPORT_HTML).read_text()
    outline = Outline(page)
    assert outline.addresses == []
    assert outline.handlers == []
    assert len(outline.ids) == len(set(outline.ids))
    assert outline.targets <= set(outline.ids)
    assert "url(" not in page
    assert "@import" not in page
    assert "default-src 'none'" in page
    assert "unsafe-inline" not in page
    assert f"  {REPORT_HTML}\n" in (tmp_path / MANIFEST).read_text()


def test_the_page_shows_the_results_of_the_report(tmp_path: Path) -> None:
    evidence(tmp_path, {ONE: good_record(target="chainfire"), OTHER: good_record()})
    text = text_of((tmp_path / REPORT_HTML).read_text())
    assert "2 of 2 scenarios passed; 4 faults injected; 120 acknowledged writes, 0 lost." in text
    assert "plasma lab run" in text
    assert "Seed 7" in text
    assert "0123456789" in text
    assert "2 CPUs (a processor), 4,096 MiB" in text
    assert "sha256sum -c MANIFEST.sha256" in text
    assert "120 ms without an acknowledged write" in text
    assert "What did not pass" not in text
    assert "Targets side by side" in text


def test_the_same_evidence_gives_the_same_bytes(tmp_path: Path) -> None:
    pages = []
    for name in ("one", "two"):
        report = evidence(tmp_path / name, {ONE: good_record(target="chainfire")})
        pages += [(tmp_path / name / REPORT_HTML).read_text(), report_page(tmp_path / name, report)]
    assert len(set(pages)) == 1


def test_another_process_makes_the_same_page(tmp_path: Path) -> None:
    """The page does not depend on the hash seed, the time zone or the locale."""
    evidence(tmp_path / "e", {ONE: good_record(target="chainfire")})
    code = (
        "import sys; from pathlib import Path; from plasmacloud.lab.report.report import build_report, report_page\n"
        "root = Path(sys.argv[1]); sys.stdout.write(report_page(root, build_report(root)[0]))"
    )
    for seed, zone in (("1", "UTC"), ("2", "Asia/Tokyo")):
        made = subprocess.run(
            [sys.executable, "-c", code, str(tmp_path / "e")],
            env={"PYTHONHASHSEED": seed, "TZ": zone, "LC_ALL": "C.UTF-8"},
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout
        assert made == (tmp_path / "e" / REPORT_HTML).read_text()


def test_a_falsified_page_is_detected(tmp_path: Path) -> None:
    record = good_record(target="chainfire")
    record.readings[0].nodes["n3"].pop()
    evidence(tmp_path, {ONE: record})
    assert recheck(tmp_path).intact
    path = tmp_path / REPORT_HTML
    path.write_text(path.read_text().replace("FAIL", "PASS"))
    write_manifest(tmp_path)
    again = recheck(tmp_path)
    assert again.altered == []
    assert again.contradiction == "report.html says PASS, the evidence FAIL"


def test_old_evidence_without_an_html_page_is_intact(tmp_path: Path) -> None:
    evidence(tmp_path, {ONE: good_record(target="chainfire")})
    (tmp_path / REPORT_HTML).unlink()
    write_manifest(tmp_path)
    assert recheck(tmp_path).intact


def test_a_lost_write_is_shown_with_the_operation_behind_it(tmp_path: Path) -> None:
    record = good_record(target="chainfire")
    lost = record.readings[0].nodes["n3"].pop()
    report = evidence(tmp_path, {ONE: record})
    assert report.verdict is Verdict.FAIL
    text = text_of((tmp_path / REPORT_HTML).read_text())
    assert "✕ FAIL" in text
    assert "1 of 60 acknowledged writes lost" in text
    assert text.index("What did not pass") < text.index(lost.key) < text.index("related operations")


def test_an_interrupted_run_says_so_and_what_was_not_run(tmp_path: Path) -> None:
    record = good_record(target="chainfire")
    record.events.append(Stopped(at_ns=9000 * MS, cause="user", reason="interrupted by a signal"))
    evidence(tmp_path, {ONE: record}, scenarios=[ONE, "chainfire/power-loss"])
    text = text_of((tmp_path / REPORT_HTML).read_text())
    assert "(INTERRUPTED)" in text
    assert "Not run chainfire/power-loss" in text


def test_a_run_in_which_nothing_was_begun_has_a_page(tmp_path: Path) -> None:
    evidence(tmp_path, {}, scenarios=[ONE])
    assert "No scenario was started" in (tmp_path / REPORT_HTML).read_text()


def test_markup_in_the_evidence_is_escaped(tmp_path: Path) -> None:
    record = good_record(target="chainfire")
    record.events.append(Note(at_ns=1015 * MS, trial=1, text=HOSTILE))
    record.history.append(Op(1, 0, 999, "n2", f"lab/{HOSTILE}", "v", 1015 * MS, 1016 * MS, Outcome.INFO, error=HOSTILE))
    plan = msgspec.structs.replace(record.plan, target_version=HOSTILE)
    evidence(tmp_path, {ONE: msgspec.structs.replace(record, plan=plan)})
    logs = tmp_path / ONE / LOGS
    logs.mkdir()
    (logs / "n1.log").write_bytes(
        f"2026-01-02T03:04:06.015Z {HOSTILE}\n".encode() + b"\x00\xff\xfe\x1b[2J\xe2\x80\xae" + b"A" * 100_000 + b"\n"
    )
    seal(tmp_path)
    page = (tmp_path / REPORT_HTML).read_text()
    outline = Outline(page)
    assert outline.addresses == []
    assert outline.handlers == []
    assert page.count("<script") == 1
    assert "&lt;script&gt;document.title" in page
    assert not re.search(r"[\x00-\x08\x0b-\x1f\u202e]", page)
    assert "A" * 300 not in page
    assert recheck(tmp_path).intact


def test_the_page_stays_small_when_the_run_is_long(tmp_path: Path) -> None:
    record = good_record(trials=60, target="chainfire")
    for number in range(36_000):
        trial, client = number // 600 + 1, 2 + number % 3
        at_ns = (trial * 1000 + 200) * MS + number % 600 * MS // 3
        took_ns = (number % 90 + 1) * 9000
        record.history.append(
            Op(trial, client, number, "n2", f"f/{number}", "v", at_ns, at_ns + took_ns, Outcome.FAIL, error="x" * 300)
        )
    evidence(tmp_path, {ONE: record})
    page = (tmp_path / REPORT_HTML).read_text()
    assert len(page.encode()) < 3_000_000
    assert "of 60 trials cannot be opened, to keep this file small" in page
    assert page.count('class="untold"') == 60 - len(re.findall(r'id="t-chainfire-leader-kill-\d+"', page))


# -- beside an earlier run ---------------------------------------------------------------------------------------------


def slower(by_ms: int) -> Record:
    """Return a record of ten trials with longer outages."""
    record = good_record(trials=10, target="chainfire")
    moved = [
        msgspec.structs.replace(op, invoke_ns=op.invoke_ns + by_ms * MS, return_ns=op.return_ns + by_ms * MS)
        if op.seq % 100 >= 10
        else op
        for op in record.history
    ]
    return msgspec.structs.replace(record, history=moved)


def test_a_run_is_compared_with_an_earlier_one(tmp_path: Path) -> None:
    evidence(tmp_path / "old", {ONE: good_record(trials=10, target="chainfire"), OTHER: good_record()})
    new = tmp_path / "new"
    new.mkdir()
    keep_baseline(new, read_baseline(tmp_path / "old"))
    report = evidence(new, {ONE: slower(25)}, commit="another")
    text = text_of((new / REPORT_HTML).read_text())
    assert "Comparison with the baseline" in text
    assert "▲ slower" in text
    assert "120 ms · 120 ms (10) 145 ms · 145 ms (10) +21 %" in text
    assert "Only in the earlier run: etcd/leader-kill." in text
    assert "commit 0123456789 another" in text
    assert "too few values to say" not in text.split("Comparison with the baseline")[1].split("Chance:")[0]
    (tmp_path / "old").rename(tmp_path / "elsewhere")
    assert recheck(new).intact  # the earlier run is not needed any more
    assert report_page(new, report) == (new / REPORT_HTML).read_text()
    kept = kept_baseline(new)
    assert kept is not None
    assert kept.run.seed == 7


@pytest.mark.parametrize(("trials_before", "longer_ms", "status"), [(10, 25, 1), (10, 5, 0), (3, 25, 0)])
def test_fail_if_slower_fails_only_on_a_significant_slowdown(tmp_path: Path, trials_before, longer_ms, status) -> None:
    evidence(tmp_path / "old", {ONE: good_record(trials=trials_before, target="chainfire")})
    evidence(tmp_path / "new", {ONE: slower(longer_ms)})
    again = ["report", str(tmp_path / "new"), "--baseline", str(tmp_path / "old")]
    assert CliRunner().invoke(lab, again).exit_code == 0
    strict = CliRunner().invoke(lab, [*again, "--fail-if-slower"])
    assert (strict.exit_code, f"SLOWER    {ONE}" in strict.output) == (status, bool(status))
    assert "needs --baseline" in CliRunner().invoke(lab, [*again[:2], "--fail-if-slower"]).output


def test_a_comparison_with_too_few_samples_says_so(tmp_path: Path) -> None:
    evidence(tmp_path / "old", {ONE: good_record(target="chainfire")})
    report = evidence(tmp_path / "new", {ONE: good_record(target="chainfire")})
    text = text_of(report_page(tmp_path / "new", report, read_baseline(tmp_path / "old")))
    assert "too few values to say" in text
    assert "No verdict changed." in text
    assert "Both runs used the same commit, machine and system." in text


def test_altered_evidence_is_refused_as_a_baseline(tmp_path: Path) -> None:
    evidence(tmp_path, {ONE: good_record(target="chainfire")})
    (tmp_path / "report.json").write_text("{}")
    with pytest.raises(UnreadableEvidence, match=r"cannot use .* as a baseline"):
        read_baseline(tmp_path)


def test_the_report_command_writes_only_outside_the_evidence_directory(tmp_path: Path) -> None:
    one, two = tmp_path / "one", tmp_path / "two"
    evidence(one, {ONE: good_record(target="chainfire"), OTHER: good_record()})
    report = evidence(two, {ONE: good_record(target="chainfire"), OTHER: good_record()})
    page, figure = tmp_path / "page.html", tmp_path / "figure.svg"
    ran = CliRunner().invoke(
        lab, ["report", str(two), "--baseline", str(one), "--html", str(page), "--svg", str(figure)]
    )
    assert ran.exit_code == 0, ran.output
    assert "no verdict changed" in ran.output
    assert page.read_text() == report_page(two, report, read_baseline(one))
    assert figure.read_text() == report_figure(two, report)
    assert "leader-kill, etcd" in figure.read_text()
    assert "href" not in figure.read_text()
    refused = CliRunner().invoke(lab, ["report", str(two), "--html", str(two / "page.html")])
    assert refused.exit_code != 0
    assert not (two / "page.html").exists()
    assert recheck(two).intact


# -- in a browser ------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def shown(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A page with everything on it: a failure, a comparison, hostile text."""
    root = tmp_path_factory.mktemp("shown")
    evidence(root / "old", {ONE: good_record(trials=10, target="chainfire")})
    bad = good_record(target="etcd")
    bad.readings[0].nodes["n3"].pop()
    bad.events.append(Note(at_ns=1015 * MS, trial=1, text=HOSTILE))
    (root / "new").mkdir()
    keep_baseline(root / "new", read_baseline(root / "old"))
    evidence(root / "new", {ONE: slower(25), OTHER: bad})
    logs = root / "new" / ONE / LOGS
    logs.mkdir()
    (logs / "n2.log").write_text(f"2026-01-02T03:04:06.015Z {HOSTILE}\n")
    seal(root / "new")
    return root / "new" / REPORT_HTML


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture
def tab(browser):
    with new_page(browser, width=1200) as opened:
        yield opened


def size_of(png: bytes) -> tuple[int, int]:
    """Width and height, from the header."""
    assert png.startswith(b"\x89PNG")
    width, height = struct.unpack(">II", png[16:24])
    return width, height


@needs_chromium
@pytest.mark.slow
def test_the_page_loads_without_errors_or_further_requests(tab, shown: Path) -> None:
    urls, errors = observe(tab)
    tab.goto(shown.as_uri())
    assert urls == [shown.as_uri()]
    assert errors == []
    assert tab.evaluate("document.title").startswith("FAIL: PlasmaCloud HA validation")
    assert tab.evaluate("document.querySelectorAll('.broad svg.chart').length") == 14
    assert tab.evaluate("document.scripts.length") == 1
    assert tab.evaluate("document.querySelectorAll('img, iframe, link, object, embed').length") == 0


@needs_chromium
@pytest.mark.slow
@pytest.mark.parametrize(
    ("width", "dark", "media"), [(1200, False, ""), (1200, True, ""), (360, False, ""), (794, False, "print")]
)
def test_nothing_is_wider_than_the_window(tab, shown: Path, tmp_path: Path, width: int, dark: bool, media: str) -> None:
    tab.set_viewport_size({"width": width, "height": 900})
    tab.emulate_media(media=media or "screen", color_scheme="dark" if dark else "light")
    tab.goto(shown.as_uri())
    assert tab.evaluate("document.documentElement.scrollWidth") <= width
    background = tab.evaluate("getComputedStyle(document.body).backgroundColor")
    ink = tab.evaluate("getComputedStyle(document.body).color")
    assert (sum(map(int, re.findall(r"\d+", background)[:3])) < sum(map(int, re.findall(r"\d+", ink)[:3]))) is dark
    assert size_of(tab.screenshot(path=tmp_path / "window.png")) == (width, 900)


@needs_chromium
@pytest.mark.slow
@pytest.mark.parametrize("width", [1200, 420])
def test_chart_labels_are_not_overlapping_tiny_or_clipped(tab, shown: Path, width: int) -> None:
    """Labels do not overlap and have at least ten pixels, and a phone needs no horizontal scrolling."""
    tab.set_viewport_size({"width": width, "height": 900})
    tab.goto(shown.as_uri())
    overlaps = tab.evaluate(
        """(() => {
          for (const part of document.querySelectorAll("details")) part.open = true;
          const found = [];
          for (const svg of document.querySelectorAll("svg.chart, svg.strips")) {
            const boxes = [...svg.querySelectorAll("text")].map((t) => [t.textContent, t.getBoundingClientRect()]);
            boxes.forEach(([a, p], i) => boxes.slice(i + 1).forEach(([b, q]) => {
              const x = Math.min(p.right, q.right) - Math.max(p.left, q.left);
              const y = Math.min(p.bottom, q.bottom) - Math.max(p.top, q.top);
              if (x > 1 && y > 2) found.push(a + " / " + b);
            }));
          }
          return found;
        })()"""
    )
    assert overlaps == []
    smallest = tab.evaluate(
        """Math.min(...[...document.querySelectorAll("svg.chart text, svg.strips text")]
          .filter((t) => t.getClientRects().length)
          .map((t) => parseFloat(getComputedStyle(t).fontSize) * t.getScreenCTM().a))"""
    )
    assert smallest >= 10
    cut = """[...document.querySelectorAll("svg")].filter((s) => s.getBoundingClientRect().right > innerWidth).length"""
    assert tab.evaluate(cut) == 0


@needs_chromium
@pytest.mark.slow
@pytest.mark.parametrize("scripts", [True, False])
def test_a_link_opens_the_trial_and_the_moment_with_and_without_javascript(browser, shown: Path, scripts: bool) -> None:
    page = shown.read_text()
    for pattern in (r'id="(t-chainfire-leader-kill-3)"', r'id="(m-chainfire-leader-kill-3-\d+)"'):
        target = re.search(pattern, page)
        assert target is not None
        with new_page(browser, java_script_enabled=scripts) as tab:
            tab.goto(f"{shown.as_uri()}#{target[1]}")
            closed = tab.evaluate(f"!!document.getElementById('{target[1]}').closest('details:not([open])')")
        assert closed is False


@needs_chromium
@pytest.mark.slow
def test_hovering_over_a_dot_describes_its_operation(tab, shown: Path) -> None:
    tab.goto(f"{shown.as_uri()}#s-chainfire-leader-kill")
    box = tab.evaluate(
        """(() => {
          const svg = document.querySelector("section svg.chart"), path = svg.querySelector("path.o");
          svg.scrollIntoView();
          const [, x, y] = path.getAttribute("d").match(/M([\\d.]+) ([\\d.]+)/);
          const at = new DOMPoint(+x, +y).matrixTransform(svg.getScreenCTM());
          return [at.x, at.y];
        })()"""
    )
    for _ in range(2):  # the first one only enters
        tab.mouse.move(box[0] + 1, box[1])
    said = tab.evaluate("document.querySelector('section svg.chart .xt').textContent")
    assert re.fullmatch(r"[\d.]+ m?s: acknowledged after 0\.5 ms", said), said


@needs_chromium
@pytest.mark.slow
def test_every_link_and_section_can_be_reached_and_has_a_name(tab, shown: Path) -> None:
    tab.goto(shown.as_uri())
    nameless = tab.evaluate(
        """[...document.querySelectorAll("a[href]:not([tabindex='-1']), summary, [role=region], svg[role=img]")]
          .filter((e) => !(e.textContent.trim() || e.getAttribute("aria-label"))).length"""
    )
    assert nameless == 0
    levels = tab.evaluate("[...document.querySelectorAll('h1,h2,h3,h4')].map((h) => +h.tagName[1])")
    assert levels.count(1) == 1
    assert all(after - before <= 1 for before, after in pairwise(levels))


@needs_chromium
@pytest.mark.slow
def test_the_page_prints(tab, shown: Path, tmp_path: Path) -> None:
    tab.goto(shown.as_uri())
    assert tab.pdf(path=tmp_path / "page.pdf").startswith(b"%PDF-")
