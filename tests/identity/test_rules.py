"""Only the policies that can match a request are evaluated. This filtering must never change a decision."""

import functools

import cedarpy
from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.identity.decisions import UNDER_POLICIES
from plasmacloud.identity.policies import AccessRequest, Effect, find_mistake, with_id
from plasmacloud.identity.policy_index import Rules
from plasmacloud.identity.records import Policy

USERS, GROUPS, PROJECTS, NAMES = ("ann", "bob"), ("ops", "ci"), ("shop", "bank"), ("web1", "")
ACTIONS = UNDER_POLICIES[:3]
SCHEMA = """
    entity Group;
    entity Project;
    entity User in [Group] { machine: Bool };
    entity Resource in [Project] { name: String };
    action "vm.read", "vm.start", "vm.stop" appliesTo { principal: User, resource: Resource };
"""

heads = st.sampled_from(
    [
        "principal",
        "principal is User",
        *(f'principal == User::"{user}"' for user in USERS),
        *(f'principal in User::"{user}"' for user in USERS),
        *(f'principal in Group::"{group}"' for group in GROUPS),
        *(f'principal is User in Group::"{group}"' for group in GROUPS),
    ]
)
actions = st.sampled_from(
    [
        "action",
        'action in [Action::"vm.read", Action::"vm.stop"]',
        *(f'action {op} Action::"{action}"' for op in ("==", "in") for action in ACTIONS),
    ]
)
resources = st.sampled_from(
    [
        "resource",
        "resource is Resource",
        *(f'resource in Project::"{project}"' for project in PROJECTS),
        *(f'resource is Resource in Project::"{project}"' for project in PROJECTS),
        *(f'resource == Resource::"{project}/{name}"' for project in PROJECTS for name in NAMES),
    ]
)
conditions = st.sampled_from(["", "when { principal.machine }", 'unless { resource.name like "web*" }'])
texts = st.builds(
    lambda effect, *parts: f"{effect}({', '.join(parts[:3])}) {parts[3]};",
    st.sampled_from(["permit", "forbid"]),
    heads,
    actions,
    resources,
    conditions,
)
requests = st.builds(
    AccessRequest,
    user=st.sampled_from(USERS),
    machine=st.booleans(),
    groups=st.sets(st.sampled_from(GROUPS)).map(lambda found: tuple(sorted(found))),
    action=st.sampled_from(ACTIONS),
    project=st.sampled_from(PROJECTS),
    name=st.sampled_from(NAMES),
)


@functools.cache
def schema() -> cedarpy.Schema:
    return cedarpy.Schema.from_str(SCHEMA)


@functools.cache
def mistake(text: str) -> str:
    return find_mistake("any", text, UNDER_POLICIES)


def judge_by_all(policies: list[Policy], request: AccessRequest) -> tuple[Effect, str]:
    """Evaluate the request in Cedar with all policies and entities."""
    place = f"{request.project}/{request.name}"
    groups = [{"type": "Group", "id": group} for group in request.groups]
    result = cedarpy.is_authorized(
        {
            "principal": {"type": "User", "id": request.user},
            "action": {"type": "Action", "id": request.action},
            "resource": {"type": "Resource", "id": place},
        },
        "".join(with_id(policy.name, policy.text) for policy in policies),
        [
            {"uid": {"type": "User", "id": request.user}, "attrs": {"machine": request.machine}, "parents": groups},
            {
                "uid": {"type": "Resource", "id": place},
                "attrs": {"name": request.name},
                "parents": [{"type": "Project", "id": request.project}],
            },
        ],
        schema(),
    )
    assert not result.diagnostics.errors
    by = ", ".join(sorted(result.diagnostics.id_annotations_by_reason.values()))
    if result.allowed:
        return Effect.PERMIT, by
    return (Effect.FORBID if by else Effect.NONE), by


@settings(max_examples=150)
@given(st.lists(texts, max_size=8), requests)
def test_filtering_policies_never_changes_the_decision(written: list[str], request: AccessRequest) -> None:
    policies = [Policy(name=f"p{number}", text=text) for number, text in enumerate(written)]
    for policy in policies:
        assert not mistake(policy.text)
    assert Rules(tuple(policies)).judge(request) == judge_by_all(policies, request)
