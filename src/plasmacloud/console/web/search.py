"""The search in the header, which finds pages, VMs, hosts and forms. A result opens something and changes nothing."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.model import Form, Kind
from plasmacloud.console.web.machine_panels import machine_names
from plasmacloud.console.web.navigation import SECTIONS, refusal
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.paging import natural_key
from plasmacloud.console.web.trash_panel import visible_trash
from plasmacloud.console.web.vm_list_page import addresses_of
from plasmacloud.console.web.vm_tabs import SUMMARY, TABS, open_tabs
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.model.inventory import Vm

MAX_RESULTS: Final = 12
_PAGE_WORDS: Final = {
    "/vms": "trash deleted",
    "/objects": "buckets s3",
    "/storage": "pools drives disks",
    "/projects": "quotas roles",
    "/identity": "groups",
    "/activity": "tasks audit",
    "/account": "password second factor",
}
"""What a page shows under other names than its own."""
_PAGES_OF_FORMS: Final = {
    "vm disk": "/vms/{vm}/hardware",
    "vm nic": "/vms/{vm}/hardware",
    "vm snapshot job": "/backups",
    "vm snapshot": "/vms/{vm}/snapshots",
    "vm backup": "/vms/{vm}/backups",
    "vm key": "/vms/{vm}/cloud-init",
    "vm": "/vms/{vm}",
    "trash": "/vms",
    "image": "/images",
    "network": "/networks",
    "backup": "/backups",
    "pool": "/storage",
    "task": "/activity",
    "token": "/tokens",
    "iam project": "/projects",
    "iam unbind": "/projects",
    "quota": "/projects",
    "iam": "/identity",
}
"""The page on which the user picks the object of a form, by the first words of its command."""


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A ``page`` to visit, or a ``form`` to open with ``values``. ``note`` tells similar results apart."""

    label: str
    note: str
    page: str = ""
    form: str = ""
    values: dict[str, str] = {}


def search(scene: PageContext, text: str) -> list[Result]:
    """Return the best results whose words contain every term. The terms may name an action and its object."""
    terms = [term for term in text.lower().split() if term != "plasma"]
    if not terms:
        return []
    found = [*_pages(scene, terms), *_objects(scene, terms), *_tabs(scene, terms), *_forms(scene, terms)]
    # Results in which the terms are whole words come first. The sort is stable.
    found.sort(key=lambda each: -sum(term in _whole_words(each) for term in terms))
    return found[:MAX_RESULTS]


def _whole_words(result: Result) -> set[str]:
    words = f"{result.label} {result.note}".lower().split()
    return {*words, *map(short_name, words)}


def _unmatched(terms: Iterable[str], *words: str) -> list[str]:
    text = " ".join(words).lower()
    return [term for term in terms if term not in text]


def _object_terms(terms: list[str], *action: str) -> Iterator[str]:
    """Yield each term that can name the object because all others describe the action, and "" if none is needed."""
    words = " ".join(action).lower().split()
    describes = [any(word.startswith(term) for word in words) for term in terms]
    for at, term in enumerate(terms):
        if len(terms) > 1 and all(describes[:at] + describes[at + 1 :]):
            yield term
    if all(describes):
        yield ""


def _best(words_by_name: Mapping[str, Iterable[str]], terms: list[str]) -> list[str]:
    names = (name for name, words in words_by_name.items() if not _unmatched(terms, name, *words))
    return sorted(names, key=lambda name: (short_name(name) not in terms, natural_key(name)))[:MAX_RESULTS]


def _vm_words(vm: Vm) -> list[str]:
    return [*addresses_of(vm), *(vm.spec.tags if vm.spec else ())]


def _names(scene: PageContext, kind: str, term: str) -> list[str]:
    """Return the VMs or the hosts whose names contain a term."""
    inventory = scene.snapshot.inventory
    names = inventory.vms if kind == "vm" else inventory.hosts if scene.sees_cluster else ()
    return _best(dict.fromkeys(names, ()), [term])


def _path(kind: str, name: str) -> str:
    return f"/{kind}/{quote(name, safe='@')}"


def _pages(scene: PageContext, terms: list[str]) -> Iterator[Result]:
    pages = {each.path: each.name for each in SECTIONS if each.is_open(scene)}
    if scene.actor.name:
        pages["/account"] = "Your account"
    for path, name in pages.items():
        if not _unmatched(terms, name, path, _PAGE_WORDS.get(path, "")):
            yield Result(label=name, note="page", page=path)


def _objects(scene: PageContext, terms: list[str]) -> Iterator[Result]:
    for name in _best({name: _vm_words(vm) for name, vm in scene.snapshot.inventory.vms.items()}, terms):
        yield Result(label=name, note="VM", page=_path("vms", name))
    for name in _best(dict.fromkeys(machine_names(scene) if scene.sees_cluster else (), ()), terms):
        yield Result(label=name, note="machine", page=_path("hosts", name))
    for label in _best({entry.label: () for entry in visible_trash(scene)}, terms):
        yield Result(label=label, note="in the trash", page="/vms#trash")


def _tabs(scene: PageContext, terms: list[str]) -> Iterator[Result]:
    for tab in (tab for tab in TABS if tab != SUMMARY):
        for term in filter(None, _object_terms([term for term in terms if term != "vm"], tab)):
            for name in (name for name in _names(scene, "vm", term) if tab in open_tabs(scene, name)):
                yield Result(label=f"{name} {tab}", note="page", page=f"{_path('vms', name)}/{tab}")


def _forms(scene: PageContext, terms: list[str]) -> Iterator[Result]:
    for form in FORMS.values():
        object_terms = _object_terms(terms, form.command, form.button, form.title.partition("{")[0])
        yield from {each.label: each for term in object_terms for each in _of_form(scene, form, term)}.values()


def _of_form(scene: PageContext, form: Form, term: str) -> Iterator[Result]:
    """Yield a form for each VM or host that a term names. If it needs any other object, yield the page for that."""
    fixed = [each for each in form.fields if each.kind is Kind.FIXED]
    kind = "vm" if fixed and fixed[0].name == "vm" else form.command.split()[0]
    has_object = bool(fixed) and (kind == "host" or (kind == "vm" and fixed[0].in_project))
    candidates: list[dict[str, str]] = [] if term else [{}]
    if has_object:
        candidates = [{fixed[0].name: name} for name in _names(scene, kind, term)]
    for values in (values for values in candidates if form.is_offered(scene, values)):
        label = form.title.format_map({each.name: "…" for each in form.fields} | values)
        result = Result(label=label, note=f"plasma {form.command}")
        if len(values) == len(fixed):
            yield replace(result, form=form.command, values=values)
        elif (page := _page_of(form, values.get("vm", ""))) and not refusal(page, scene):
            yield replace(result, page=page)


def _page_of(form: Form, vm: str) -> str:
    pages = (path for words, path in _PAGES_OF_FORMS.items() if f"{form.command} ".startswith(f"{words} "))
    return next(pages, "").format(vm=quote(vm, safe="@"))
