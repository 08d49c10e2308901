"""The store keys of IAM, EC2, backups and elections lead back to their objects, and never to a similarly named one."""

import asyncio
import itertools
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import msgspec
from hypothesis import example, given, settings
from hypothesis import strategies as st

from plasmacloud.backup.coverage import Coverage
from plasmacloud.backup.records import EXCLUDED, FOLDERS, LOST, REPORTS
from plasmacloud.backup.selection import Selection
from plasmacloud.control.directory_identity import identity_key
from plasmacloud.election.etcd_keys import child_name, epoch_name, lock_name
from plasmacloud.election.server.quorum_etcd import _heartbeats, _Row
from plasmacloud.election.session_names import session_name, session_names
from plasmacloud.iam import plans
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.identity.directory import read_directory
from plasmacloud.identity.projects import qualify
from plasmacloud.identity.records import GROUP, Role
from plasmacloud.operations.maintenance.departure import forget_directories_of
from plasmacloud.vmc.ec2.key_pairs import key_id
from plasmacloud.vmc.ec2.listing import Listing, select
from plasmacloud.vmc.ec2.records import Record
from plasmacloud.vmc.ec2.view import ProjectView
from plasmacloud.vmc.model.ec2_keys import prefix_of
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.service.vms.live_inventory import ClusterRecords

few = settings(max_examples=30, deadline=None)


def nested_names(words, separators):
    """Draw names of which each is the previous one followed by a separator and a word."""
    endings = st.sampled_from([separator + word for separator in separators for word in words])
    return st.builds(
        lambda first, rest: list(itertools.accumulate([first, *rest])),
        st.sampled_from(words),
        st.lists(endings, min_size=1, max_size=2),
    )


def stored(key, record, revision=1):
    return SimpleNamespace(key=key.encode(), value=msgspec.json.encode(record), mod_revision=revision)


PLAIN_NAMES = nested_names(["a", "default", "job", "key"], "-")
ELECTION_WORDS = ["a", "lock", "epoch", "probe", "contenders"]
ELECTIONS = nested_names(ELECTION_WORDS, "/")


@few
@given(nested_names(["a", "group", "users"], ".@_-"), st.data())
def test_iam_records_with_nested_names_are_read_and_deleted_independently(names, data):
    store = {}

    def apply(plan, *arguments, **options):
        for key, record in plan(read_directory(store), *arguments, **options).items():
            store.pop(key, None)
            if record is not None:
                store[key] = msgspec.json.encode(record)

    for name in names:
        apply(plans.add_user, name, hashed="", machine=True, now_s=1.0)
        apply(plans.put_group, name, (name,))
        with patch.object(plans, "check_project", str):  # Projects of earlier releases have such names.
            apply(plans.put_project, name, "")
    for project, kind, name in itertools.product(names, ("", GROUP), names):
        apply(plans.bind, project, kind + name, Role.VIEWER)
    deleted = data.draw(st.sampled_from(names))
    for plan in (plans.delete_user, plans.delete_group, plans.delete_project):
        apply(plan, deleted)

    directory, kept = read_directory(store), set(names) - {deleted}
    assert directory.users.keys() == directory.groups.keys() == directory.projects.keys() == kept
    assert len(directory.bindings) == 2 * len(kept) ** 2
    for user, project in itertools.product(kept, kept):
        bindings = [(it.project, it.subject) for it in directory.bindings_of(user, project)]
        assert bindings == [(project, user), (project, GROUP + user)]


@few
@given(PLAIN_NAMES, nested_names(["a", "key", "é"], "/- "))
def test_ec2_records_are_listed_only_in_their_project(projects, names):
    records = {
        project: {key_id(name): Record(name=name, description=project) for name in names} for project in projects
    }
    store = {
        prefix_of(project) + record_id: stored(prefix_of(project) + record_id, record)
        for project in projects
        for record_id, record in records[project].items()
    }
    cluster = ClusterRecords(InventoryReader().read(store), replica_status_in(store), store)
    for project in projects:
        key_pairs = ProjectView(cluster, project, UNRESTRICTED).key_pairs.values()
        assert [(it.name, it.description) for it in key_pairs] == [(name, project) for name in names]


@few
@given(nested_names(["a", "00000000", "é"], "!/ "))
def test_an_ec2_page_token_leads_to_the_next_page_after_its_resource_is_deleted(ids):
    documents, token = {name: {"id": name} for name in ids}, ""
    for name in ids:
        page, token = select(Listing(max_results=1, next_token=token), "tag", documents, (), {})
        assert page == [documents.pop(name)]
    assert token is None


@few
@given(PLAIN_NAMES, st.sampled_from(["vms", "buckets", "metrics", "images"]))
def test_backup_marker_keys_resolve_to_their_source(names, kind):
    excluded, *lost = (f"{kind}/{qualify(name, names[0]) if kind == 'vms' else name}" for name in names)
    coverage = Coverage.of([EXCLUDED + excluded, *(LOST + source for source in lost)])
    assert (coverage.excluded, set(coverage.lost)) == ({excluded}, set(lost))
    for source in (excluded, *lost):
        assert Selection(named=None, tls=None).source(source).below == source


@few
@given(PLAIN_NAMES)
def test_removing_a_machine_deletes_only_its_own_backup_records(machines):
    owners = {identity_key(FOLDERS, machine, Path(f"/nas/{machines[0]}:")): machine for machine in machines}
    owners |= {(REPORTS + reporter).encode(): reporter for reporter in (*machines, f"job/{machines[0]}")}
    client = AsyncMock()
    asyncio.run(forget_directories_of(client, machines[0]))
    ranges = [(op.key, op.range_end or op.key + b"\0") for op in client.txn.await_args.args[0].success]
    assert [owner for key, owner in owners.items() if any(start <= key < end for start, end in ranges)] == machines[
        :1
    ] * 2


@few
@given(ELECTIONS)
@example(["a", "a/probe", "a/contenders"])
def test_nested_elections_share_no_key(elections):
    names = [*ELECTION_WORDS, *map("/".join, itertools.product(ELECTION_WORDS, repeat=2)), "a%2Fa"]
    keys = [*map(lock_name, elections), *map(epoch_name, elections)]
    keys += itertools.starmap(child_name, itertools.product(elections, ("contenders", "probe"), names))
    assert len(set(keys)) == len(keys)
    assert child_name(elections[-1], "contenders", "n1") == f"/plasmacloud/election/{elections[-1]}/contenders/n1"


@few
@given(ELECTIONS, ELECTIONS)
@example(["a", "a/contenders"], ["lock", "rack/n1"])
def test_an_election_lists_each_of_its_servers_once_and_no_others(elections, nodes):
    heartbeats = [
        stored(child_name(election, "contenders", node), _Row(node, election, "follower", ""), 1)
        for election, node in itertools.product(elections, nodes)
    ]
    for election in elections:
        listed = [(row.node_id, row.url, row.role) for row, _ in _heartbeats(election, heartbeats)]
        assert listed == [(node, election, "follower") for node in nodes]


@few
@given(nested_names(["a", "lock", "a-name-that-is-too-long-to-fit"], " /_"))
@example(["a", "a b"])
def test_a_postgresql_session_is_attributed_to_its_own_election(elections):
    for election in elections:
        session = session_name("lock", election, "n1")
        assert [it for it in elections if session.startswith(tuple(session_names(it)))] == [election]
