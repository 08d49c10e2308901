"""Checks of the manual as the package installs it, with its generated pages. One module builds it only once."""

import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from support.manual import broken_links, commands, complaint, refused_commands, resolves, words_of

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src" / "plasmacloud"


@pytest.fixture(scope="module")
def manual(tmp_path_factory):
    # In its own process, because click caches options that other tests have built in another context.
    folder = tmp_path_factory.mktemp("package") / "docs"
    subprocess.run([sys.executable, "-m", "tools.manual", folder], cwd=ROOT, check=True, timeout=300)
    for entry in ROOT.iterdir():
        if entry.name != "docs":
            (folder.parent / entry.name).symlink_to(entry)
    return folder


@pytest.fixture(scope="module")
def pages(manual):
    return [manual.parent / "README.md", *sorted(manual.rglob("*.md"))]


@pytest.fixture
def parse_only(monkeypatch):
    monkeypatch.setattr(click.Context, "invoke", lambda *_args, **_options: None)


def test_every_link_leads_to_a_page_and_a_heading(pages):
    broken = [f"{page.name}: {link}" for page in (*pages, ROOT / "bench/README.md") for link in broken_links(page)]
    assert not broken, "\n".join(broken)


def test_the_navigation_lists_every_page_once(manual):
    listed = re.findall(r"(?m) (\S+\.md)$", (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[2])
    written = {str(page.relative_to(manual)) for page in manual.rglob("*.md") if page.parent.name != "cli"}
    assert sorted(listed) == sorted(written | {"reference/cli/index.md"})


def test_pages_that_the_code_names_exist(manual):
    files = [ROOT / "dev", *ROOT.glob("examples/*/*.tf"), *ROOT.glob("examples/*/*.yml")]
    files += [file for top in ("src", "tools", "bench") for file in (ROOT / top).rglob("*.py")]
    named = {link for file in files for link in re.findall(r"docs/([\w/-]+\.md(?:#[\w-]+)?)", file.read_text())}
    assert named
    assert [link for link in named if not resolves(link, manual / "index.md")] == []


def test_source_paths_exist(pages):
    """A path may be relative to any folder of the source, since pages leave out the package that they describe."""
    paths = [str(path) for top in ("src", "tests", "bench", "tools") for path in (ROOT / top).rglob("*")]
    packages = "|".join(path.name for path in SOURCE.iterdir() if path.is_dir())
    missing = [
        f"{page.name}: {name}"
        for page in pages
        if page.name != "changelog.md"
        for name in re.findall(rf"`([\w/]+/\w+\.py|(?:{packages}|tests)/[\w/]+?)/?`", page.read_text())
        if not any(path.endswith(f"/{name}") for path in paths)
    ]
    assert not missing, "\n".join(missing)


@pytest.mark.usefixtures("parse_only")
def test_documented_commands_are_accepted_by_the_cli(pages):
    refused = [f"{page.name}: {refusal}" for page in pages for refusal in refused_commands(page)]
    assert not refused, "\n".join(refused)


def test_commands_are_extracted_from_all_kinds_of_markup(tmp_path):
    (page := tmp_path / "page.md").write_text(
        "Run `plasma token\nshow`.\n\n    ./dev plasma host drain h1  # a remark\n\n"
        "```sh\n$ plasma vm create \\\n  ticker web1\ncat policy | plasma iam policy set keep-prod -\n```\n"
    )
    extracted = {" ".join(words_of(command)) for command, _whole in commands(page)}
    assert extracted == {"vm create ticker web1", "host drain h1", "token show", "iam policy set keep-prod -"}


@pytest.mark.usefixtures("parse_only")
def test_an_invalid_command_is_detected():
    assert not complaint("vm create ticker web1 --memory 1GiB  # a remark")
    assert "lanch" in complaint("vm lanch ticker web1")
    assert "--memry" in complaint("vm create ticker web1 --memry 1GiB")
    assert "1GB3" in complaint("vm create ticker web1 --memory 1GB3")


@pytest.mark.parametrize(
    ("page", "entries"),
    [
        ("cli/vm", ["## plasma vm migrate", "--with-disk"]),
        ("configuration-keys", ["## `[store]`"]),
        ("ec2-actions", ["| `RunInstances` |"]),
        ("http-routes", ["GET `/v1/status`"]),
        ("metrics", ["| `plasma_vmc_store_up` | gauge |"]),
        ("scenarios", ["| `leader-kill` |", "| `vm-power-cut` |", "| `link-lossy` |", "`rollback`", "`kill-pool`"]),
        ("vm-settings", ["| `image` | required |"]),
    ],
)
def test_a_generated_page_lists_what_the_code_defines(manual, page, entries):
    text = (manual / "reference" / f"{page}.md").read_text()
    assert [entry for entry in entries if entry not in text] == []


def test_every_module_that_defines_metrics_is_on_the_page():
    defines = re.compile(r"MetricFamily\b|import .*\bGauge\b")
    modules = [file for file in SOURCE.rglob("*.py") if defines.search(file.read_text())]
    generator = (ROOT / "tools" / "manual" / "metrics.py").read_text()
    imports = (
        f"from plasmacloud.{'.'.join(file.parent.relative_to(SOURCE).parts)} import {file.stem}" for file in modules
    )
    assert [line for line in imports if line not in generator] == ["from plasmacloud.base import metrics"]
