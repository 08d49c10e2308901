"""Pages of a story as files that a browser can open, without a server."""

from pathlib import Path

from stories import Story

from plasmacloud.console.web.assets import ASSETS, asset_url
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.page_context import PageContext, TimedEvent
from plasmacloud.console.web.pages import draw
from plasmacloud.operations.health.overview import build_overview


def page_file(directory: Path, story: Story, path: str = "/", *events: TimedEvent) -> Path:
    """The page at ``path``, with its style and script beside it."""
    snapshot = story.snapshot()
    return scene_file(directory, PageContext(snapshot=snapshot, overview=build_overview(snapshot), events=events), path)


def scene_file(directory: Path, scene: PageContext, path: str) -> Path:
    """Write the page at ``path`` as one user sees it."""
    page = draw(path, scene)
    assert page is not None, path
    text = document(page, scene)
    for name, (_, content) in ASSETS.items():
        if (directory / name).exists():
            continue
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    text = text.replace(asset_url(""), "")
    file = directory / "page.html"
    file.write_text(text)
    return file
