"""The pages that need no cluster data: sign-in, the user's own account, and errors."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote

from plasmacloud.base.markup import Markup, el, trusted
from plasmacloud.console.web.layout import plain_document

ACCOUNT: Final = "/account"
_HOME: Final = el("p", el("a", "Back to the overview", href="/"))
_SIGN_OUT: Final = el("form", el("button", "Sign out"), id="sign-out", method="post", action="/session/end")


def sign_in_page(
    to: str,
    refused: str = "",
    *,
    providers: Iterable[str] = (),
    name: str = "",
    ask_code: bool = False,
    notice: str = "",
) -> str:
    """Render the sign-in page. The script shows the form only if the session cannot be renewed.

    Without JavaScript, the form is shown immediately.
    """
    form = _form(
        "/session",
        "Sign in",
        el("input", type="hidden", name="to", value=to),
        _field("Name", "name", "username", value=name or None, autocapitalize="off"),
        _field("Password", "password", "current-password"),
        el("div", _code_field(required=ask_code), id="second-factor", hidden=not ask_code),
        id="sign-in",
    )
    others = (
        el("p", el("a", f"Sign in with {each}", href=f"/session/provider/{quote(each)}?to={quote(to)}"))
        for each in providers
    )
    said = el("p", notice, id="notice", role="status")
    return plain_document("Sign in", el("h1", "PlasmaCloud"), said, _alert(refused), form, *others)


def error_page(title: str, text: str, *, signed_in: bool, is_home: bool = False) -> str:
    """Render an error. Signing out is always possible, because the user may be allowed to see no other page."""
    onward = el("p", el("a", "Your account", href=ACCOUNT)) if is_home else _HOME
    return plain_document(title, el("h1", title), el("p", text), onward, *([_SIGN_OUT] if signed_in else []))


def account_page(name: str, factor: Mapping[str, Any], refused: str = "") -> str:
    """Render the forms for a user's password and second factor. ``factor`` is the identity service's status."""
    password = _field("Current password", "password", "current-password")
    if not factor["available"]:
        parts = [el("p", "This account has no password here. Its identity provider manages how you sign in.")]
    else:
        if factor["enabled"]:
            state = f"Signing in needs a code. {factor['recovery_codes_left']} recovery codes are left."
            form = _form(f"{ACCOUNT}/totp/disable", "Remove the second factor", password, _code_field(required=True))
        else:
            state = "Add an authenticator app, so that your password alone is not enough to sign in."
            form = _form(f"{ACCOUNT}/totp", "Set up a second factor", password)
        new = _field("New password", "new", "new-password"), _field("Repeat the new password", "again", "new-password")
        parts = [el("h2", "Second factor"), el("p", state), form, el("h2", "Password")]
        parts += [el("p", "A change signs you out everywhere."), _form(f"{ACCOUNT}/password", "Change", password, *new)]
    return plain_document("Account", el("h1", f"Account of {name}"), _alert(refused), *parts, _HOME, _SIGN_OUT)


def enrolment_page(secret: str, uri: str, refused: str = "") -> str:
    """Render a new TOTP secret, and the form that confirms it."""
    import segno

    picture = trusted(segno.make_qr(uri).svg_inline(scale=4, light="#fff"))  # It consists of numbers only.
    kept = (el("input", type="hidden", name=key, value=text) for key, text in (("secret", secret), ("uri", uri)))
    return plain_document(
        "Set up a second factor",
        el("h1", "Set up a second factor"),
        el("p", "Scan this QR code with an authenticator app, or enter the key by hand."),
        el("div", picture, role="img", aria_label="QR code of the key"),
        el("p", el("code", " ".join(secret[at : at + 4] for at in range(0, len(secret), 4)), id="secret")),
        _alert(refused),
        _form(f"{ACCOUNT}/totp/confirm", "Confirm", *kept, _field("Code from the app", "code", "one-time-code")),
        el("p", el("a", "Cancel", href=ACCOUNT)),
        _SIGN_OUT,
    )


def recovery_page(codes: Sequence[str]) -> str:
    """Render the recovery codes, which cannot be shown again."""
    return plain_document(
        "Recovery codes",
        el("h1", "The second factor is enabled"),
        el("p", "Store these recovery codes safely. Each replaces a code from the app once. They are not shown again."),
        el("pre", "\n".join(codes), id="recovery-codes"),
        _HOME,
        _SIGN_OUT,
    )


def _form(action: str, button: str, *fields: Markup, **attributes: object) -> Markup:
    return el("form", fields, el("button", button, class_="primary"), method="post", action=action, **attributes)


def _field(label: str, name: str, kind: str, **attributes: object) -> Markup:
    secret = "password" if kind.endswith("password") else "text"
    attributes = {"required": True, "maxlength": "256", **attributes}
    return el("label", label, el("input", name=name, type=secret, autocomplete=kind, **attributes))


def _code_field(*, required: bool) -> Markup:
    return _field("Code from your authenticator app, or a recovery code", "code", "one-time-code", required=required)


def _alert(text: str) -> Markup:
    return el("p", text, id="refused", role="alert")
