"""Renders a form as the content of a dialog."""

import msgspec

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.console.web.forms.model import PROJECT, YES, Entry, Field, Form, Kind, Values
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.records import DEFAULT_PROJECT


def render_dialog(form: Form, scene: PageContext, given: Values) -> Markup:
    """Render a form with the values that its button or a command gives. Raises `ConfigError` if its object is gone."""
    before = form.current(scene, given) if form.current is not None else {}
    values = {each.name: each.default for each in form.fields} | {**before, **given}
    for each in form.fields:
        if each.name == PROJECT and each.kind is Kind.CHOICE and not values[PROJECT]:
            allowed = _choices(each, scene, values)
            values[PROJECT] = next((it for it in (scene.project, DEFAULT_PROJECT, *allowed) if it in allowed), "")
    for each in form.fields:
        if each.suggest is not None and (each.name not in given or each.kind is Kind.DOCUMENT):
            values[each.name] = each.suggest(scene, values)
    entry = Entry(form, scene, values, before)
    groups: dict[str, list[Child]] = {"": []}
    for each in form.fields:
        is_folded = each.advanced and values[each.name] == before.get(each.name, each.default)
        groups.setdefault((each.group or "More settings") if is_folded else "", []).append(_field(each, entry, values))
    basic = groups.pop("")
    folded = [el("details", el("summary", name), el("div", fields, class_="fields")) for name, fields in groups.items()]
    return el(
        "form",
        el("h2", entry.format(form.title), id="dialog-title"),
        el("p", entry.format(form.about)) if form.about else None,
        el("p", entry.format(form.warning), class_="warning") if form.warning else None,
        [el("p", each, class_="outlook") for each in form.outlook(scene, entry.values)] if form.outlook else None,
        el("div", basic, class_="fields"),
        el("div", folded, class_="groups") if folded else None,
        el("ul", id="preview", aria_label="Plan", aria_live="polite") if form.preview else None,
        [_overwrite_guard(form, each) for each in form.fields if form.preview and each.destructive],
        _retype(entry.values[form.retype]) if form.retype else None,
        el("div", el("small", "Equivalent command"), el("code", entry.command(), id="equivalent"), class_="equivalent"),
        _footer(form),
        data_command=form.command,
        data_before=msgspec.json.encode(before).decode(),
    )


def _footer(form: Form) -> Markup:
    """Render the buttons and the outcome, which stay in view while the fields scroll."""
    return el(
        "div",
        el("progress", aria_label="Progress", hidden=True),
        el("p", role="status", class_="progress soft"),
        el("p", role="alert", class_="problem"),
        el(
            "div",
            el("button", "Cancel", type="button", class_="cancel", autofocus=bool(form.warning and not form.retype)),
            el(
                "button",
                "Save" if form.current else form.button,
                type="submit",
                class_="danger" if form.warning else "primary",
            ),
            class_="buttons",
        ),
        class_="footer",
    )


def _choices(each: Field, scene: PageContext, values: Values) -> list[str]:
    return list(each.choices(scene, values) if callable(each.choices) else each.choices)


def _field(each: Field, entry: Entry, values: Values) -> Child:
    value, choices = values[each.name], _choices(each, entry.scene, values)
    if each.kind is Kind.FIXED or (each.name == PROJECT and len(choices) < 2):
        return el("input", type="hidden", name=each.name, value=value)
    if each.checklist:
        return _checklist(each, choices, value.splitlines())
    key = f"field-{each.name}"
    described = f"{key}-help" if each.help else None
    common = {"id": key, "name": each.name, "required": each.required, "aria_describedby": described}
    common |= {"data_api": each.body or each.query or None, "data_option": each.option or None}
    common["data_suggested"] = each.suggest(entry.scene, values) if each.suggest else None
    label, hint = el("label", each.label, for_=key), el("small", each.help, id=described) if each.help else None
    if each.kind is Kind.CHECKBOX:
        box = el("input", type="checkbox", value=YES, checked=bool(value), **common)
        return el("div", box, label, hint, class_="field check")
    control: Child
    wide = each.kind in (Kind.LIST, Kind.PARAGRAPHS, Kind.DOCUMENT, Kind.FILE)
    if each.kind is Kind.CHOICE:
        listed = dict.fromkeys([*([""] if each.empty else []), *choices, *filter(None, [value])])
        options = (el("option", it or each.empty, value=it, selected=it == value) for it in listed)
        control = el("select", options, data_source=bool(each.source), **common)
    elif each.kind is Kind.FILE:
        control = el("input", type="file", **common)
    elif wide:
        control = el("textarea", value, rows="3", spellcheck="false", placeholder=each.empty or None, **common)
    else:
        kind = {Kind.PASSWORD: "password", Kind.NUMBER: "number"}.get(each.kind, "text")
        control = [
            el(
                "input",
                type=kind,
                value=value,
                placeholder=each.empty or None,
                list=f"{key}-list" if choices else None,
                autocomplete="new-password" if each.kind is Kind.PASSWORD else "off",
                autocapitalize="off",
                spellcheck="false",
                **common,
            ),
            el("datalist", (el("option", value=it) for it in choices), id=f"{key}-list") if choices else None,
        ]
    return el("div", label, control, hint, class_="field whole" if wide else "field")


def _checklist(each: Field, choices: list[str], ticked: list[str]) -> Markup:
    boxes = (
        el("label", el("input", type="checkbox", name=each.name, value=item, checked=item in ticked), item)
        for item in sorted({*choices, *ticked})
    )
    return el("fieldset", el("legend", each.label), el("div", boxes), el("small", each.help), class_="field whole")


def _overwrite_guard(form: Form, checkbox: Field) -> Markup:
    warning = el("p", "This overwrites the data on the disks.", class_="warning")
    return el("div", warning, _retype(""), data_needed_by=checkbox.name, data_subject=form.fields[0].name)


def _retype(name: str) -> Markup:
    label = el("label", "Type ", el("b", name), " to confirm", for_="retype")
    return el(
        "div", label, el("input", id="retype", data_expected=name, required=True, autocomplete="off"), class_="field"
    )
