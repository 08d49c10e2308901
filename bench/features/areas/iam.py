"""Users, roles, tokens and the audit log, beside many users."""

import contextlib
from typing import Final

from bench._services import in_flight
from bench.features.cases import Area, Case, Reference, cli, iam, prepare, untimed, write
from bench.features.installed import FLOORS, LOG_IN, ONE_WRITE, PLASMA_LOGIN, installed_cluster
from bench.features.system import System
from plasmacloud.iam.passwords import Passwords


async def add_users(system: System) -> None:
    async def add(number: int) -> None:
        await iam(f"POST /v1/users/user{number}", {"machine": True}).action(system)
        await iam(f"PUT /v1/bindings/default/user{number}", {"role": "viewer"}).action(system)

    await in_flight(1, range(int(system.values["size"])), add)


async def _hash_password(_system: System) -> str:
    with contextlib.closing(Passwords()) as passwords:
        return await passwords.hash("a long password")


_HASH: Final = Reference("one password hash", Case("library", "Argon2id", _hash_password, 1))

AREA: Final = Area(
    installed_cluster,
    20,
    "users",
    (
        LOG_IN,
        prepare(add_users),
        write("policy", 'forbid(principal, action == Action::"vm.stop", resource) when { resource.name like "p-*" };'),
        write("secret", "a long password for Ann"),
        PLASMA_LOGIN,
        iam("POST /v1/token", {"grant_type": "password", "username": "admin", "password": "$password"}, beside=_HASH),
        iam("GET /v1/whoami"),
        iam("GET /v1/users"),
        iam("GET /v1/bindings"),
        iam("GET /v1/decision?user=user1&action=vm.read&project=default&name=web"),
        iam("GET /v1/audit"),
        iam("POST /v1/api-tokens", {}, beside=ONE_WRITE),
        iam("POST /v1/projects/project$i", {}, beside=ONE_WRITE),
        iam("PUT /v1/bindings/project$i/user1", {"role": "operator"}, beside=ONE_WRITE),
        iam("DELETE /v1/projects/project$i", beside=ONE_WRITE),
        cli("whoami", login=True),
        cli("token show", login=True),
        cli("token create", login=True),
        cli("token list -o json", login=True, expect=r'"id": ?"(?P<token_id>[^"]+)"'),
        cli("token delete $token_id", login=True),
        cli("iam totp status", login=True),
        cli("iam totp enable --password-file $password_file", login=True),
        untimed(cli("iam user create n1 --machine")),
        cli("token workload --server $iam --ca $ca --cert n1/etc/pki/n1.crt --key n1/etc/pki/n1.key"),
        cli("iam user create ann --new-password-file secret"),
        cli("iam user passwd ann --new-password-file $password_file", login=True),
        cli("iam user disable ann"),
        cli("iam user enable ann"),
        cli("iam user list"),
        cli("iam sign-in-link ann"),
        cli("iam project create shop"),
        cli("iam project set shop --description Shop"),
        cli("iam project list"),
        cli("iam group create ops ann"),
        cli("iam group set ops --member user1"),
        cli("iam group list"),
        cli("iam bind group:ops operator shop"),
        cli("iam bindings"),
        cli("iam policy set keep policy"),
        cli("iam policy list"),
        cli("iam can ann vm.start shop/web"),
        cli("iam provider list"),
        cli("iam log"),
        cli("iam policy delete keep"),
        cli("iam unbind group:ops shop"),
        cli("iam group delete ops"),
        cli("iam project delete shop"),
        cli("iam user delete ann"),
        cli("audit"),
        cli("audit export"),
        cli("audit verify"),
        cli("logout", login=True),
        cli("token replace-keys"),
    ),
    FLOORS,
)
