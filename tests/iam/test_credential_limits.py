"""What an ended session and an expiring API token may create."""

import http.client
import json
from contextlib import closing

from support.wait import wait_until


def call(server, token, method, path, body=None):
    with closing(http.client.HTTPConnection(server.url.removeprefix("http://"), timeout=60)) as connection:
        connection.request(
            method, path, None if body is None else json.dumps(body), {"Authorization": f"Bearer {token}"}
        )
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_the_access_token_of_an_ended_session_creates_nothing(server, ann):
    token = ann.does("token", "show").strip()
    assert call(server, token, "POST", "/v1/api-tokens", {})[0] == 201
    ann.does("logout")
    assert call(server, token, "POST", "/v1/api-tokens", {})[0] == 401
    wait_until(lambda: call(server, token, "GET", "/v1/whoami")[0] == 401, "the verifier refuses the token")


def test_an_expiring_token_provisions_users_but_no_administrators(server, ann):
    token = ann.does("token", "create", "--lifetime", "365d").strip()
    ann.does("iam", "group", "set", "admins")
    ann.does("iam", "bind", "group:admins", "admin", "*")
    ann.does("iam", "policy", "set", "later", "-", input='permit(principal == User::"eve", action, resource);')
    assert call(server, token, "POST", "/v1/users/bob", {"password": "green ladder sings twice"})[0] == 201
    assert call(server, token, "PUT", "/v1/bindings/default/bob", {"role": "operator"})[0] == 200
    assert call(server, token, "PUT", "/v1/groups/staff", {"members": ["bob"]})[0] == 200
    for request in (
        ("PUT", "/v1/bindings/default/bob", {"role": "admin"}),
        ("PUT", "/v1/groups/admins", {"members": ["bob"]}),
        ("POST", "/v1/users/eve", {"machine": True}),
    ):
        status, body = call(server, token, *request)
        assert status == 403
        assert "credential.create" in json.loads(body)["detail"]
