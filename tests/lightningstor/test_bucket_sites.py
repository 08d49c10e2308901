"""Replication, promotion and failback. Two buckets of one server are the sites; an outage is a wrong endpoint."""

import asyncio
import contextlib
import math
import secrets

import pytest
from msgspec.structs import replace
from s3_cluster import MIB, S3Cluster, keys, read, refused, upload_in_parts

from plasmacloud.base.process import free_ports
from plasmacloud.client import Client
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.sites.switchover import Switchover
from plasmacloud.operations.api.site_services import read_services
from support.site_link import SiteLink
from support.wait import DEADLINE_S, wait_until


@pytest.fixture(scope="module")
def objects(tmp_path_factory):
    with S3Cluster(tmp_path_factory.mktemp("s3"), "--copies", "1", long_leases=True) as cluster:
        cluster.start("n1")
        yield cluster


class SiteBucket:
    def __init__(self, cluster, s3):
        self.cluster, self.s3, self.name = cluster, s3, f"site-{secrets.token_hex(4)}"
        s3.create_bucket(Bucket=self.name)

    def run(self, verb, *words, **more):
        return self.cluster.run("s3", "bucket", verb, self.name, *words, **more).output

    def replicate_to(self, other):
        self.run("replicate", f"s3://{other.name}", "--deletes", env=self.cluster.variables())

    def on_catalog(self, work):
        async def main():
            async with Client([self.cluster.endpoint], timeout=DEADLINE_S) as client:
                return await work(Catalog(client, records.OPERATOR))

        return asyncio.run(main())

    def connect(self, endpoint=None):
        def update(bucket):
            account = replace(bucket.remote.account, endpoint=endpoint or self.cluster.url())
            return replace(bucket, remote=replace(bucket.remote, account=account))

        self.on_catalog(lambda catalog: catalog.update_bucket(self.name, update))

    def disconnect(self):
        self.connect(endpoint := f"http://127.0.0.1:{free_ports(1)[0]}")
        wait_until(lambda: endpoint in self.status()["problem"], "the outage is reported")

    def write(self, **bodies):
        for key, body in bodies.items():
            if body is None:
                self.s3.delete_object(Bucket=self.name, Key=key)
            else:
                self.s3.put_object(Bucket=self.name, Key=key, Body=body)

    def contents(self):
        return {key: read(self.s3, self.name, key) for key in keys(self.s3, self.name)}

    def status(self):
        return self.cluster.ask("bucket", "replication", self.name, code=None)

    def refusals(self):
        return {each["key"]: each["code"] for each in self.status()["refusals"]}

    def differences(self, *flags):
        return self.cluster.ask("bucket", "compare", self.name, *flags, code=None)["differences"]

    def wait_for(self, **fields):
        wait_until(lambda: fields.items() <= self.status().items(), f"the status has {fields}")

    def wait_until_sent(self):
        self.wait_for(pending=0, scanning=False)


@pytest.fixture
def sites(objects, s3):
    pair = SiteBucket(objects, s3), SiteBucket(objects, s3)
    yield pair
    for site in pair:
        site.run("replicate", "--stop")


def test_an_emptied_destination_is_refilled_and_the_lag_covers_the_oldest_change(sites, s3):
    first, second = sites
    first.write(**{"a b+ü": b"1", "large": bytes(17 * MIB)})
    first.replicate_to(second)
    first.wait_until_sent()
    first.disconnect()
    first.write(hot=b"1")
    first_write_ms = records.now_ms()
    wait_until(lambda: first.write(hot=b"2") or first.status()["behind_ms"] < first_write_ms, "the lag is reported")
    second.write(**dict.fromkeys(keys(s3, second.name)))
    first.connect()
    wait_until(lambda: len(keys(s3, second.name)) == 3, "the destination is refilled")
    first.wait_for(pending=0, lag_s=0, problem="")
    listed = {item.name: item for item in first.on_catalog(lambda catalog: read_services(catalog.client))}
    assert (listed[first.name].kind, listed[first.name].role) == ("bucket", "primary")
    assert second.contents() == first.contents()
    assert "3 equal" in first.run("compare", "--metadata")
    assert s3.head_object(Bucket=second.name, Key="hot")["Metadata"] == {}

    s3.put_bucket_versioning(Bucket=second.name, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_tagging(Bucket=second.name, Key="hot", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    second.write(other=b"")
    assert first.differences("--metadata", "--repair") == {"hot": "different", "other": "extra"}
    first.wait_until_sent()
    assert first.differences("--metadata") == {"other": "extra"}


def test_refusals_are_listed_and_newer_objects_survive_without_a_promotion(sites, objects):
    first, second = sites
    second.run("set", "--quota", "1KiB")
    first.write(deleted=b"old")
    first.replicate_to(second)
    first.disconnect()
    first.write(changed=b"old", deleted=None, large=bytes(2000), small=b"fits")
    second.write(deleted=None)
    second.write(changed=b"new", deleted=b"new")
    first.connect()
    first.wait_for(pending=1, refused=3)
    newer = dict.fromkeys(("changed", "deleted"), "NewerAtDestination")
    assert first.refusals() == newer | {"large": "QuotaExceeded"}
    assert "QuotaExceeded" in first.run("replication", code=1)
    wait_until(lambda: objects.status().get("replication", {}).get("refused") == 3, "the summary has the refusals")
    assert second.contents() == {"changed": b"new", "deleted": b"new", "small": b"fits"}

    second.run("set", "--quota", "0B")
    second.write(deleted=None)
    first.run("compare", "--repair", "--overwrite", code=1)
    first.wait_for(pending=0, refused=0)
    assert second.contents() == first.contents()


def test_a_returning_site_loses_no_write_and_overwrites_nothing(sites):
    first, second = sites
    first.write(both=b"0", deleted_at_first=b"0", deleted_at_second=b"0", rewritten=b"0", unsent=b"0")
    first.replicate_to(second)
    first.wait_until_sent()
    first.disconnect()
    second.run("promote", "--yes")
    second.write(both=b"second", deleted_at_second=None, rewritten=b"second", new=b"second")
    first.write(both=b"first", deleted_at_first=None, rewritten=None, unsent=b"first")  # These have later times.
    first.connect()
    first.wait_for(role="following")
    with refused("InvalidBucketState"):
        first.write(late=b"")
    ((copy, code),) = first.refusals().items()
    assert (copy.startswith("both.conflict-"), code) == (True, "Conflict")
    expected = {"both": b"second", copy: b"first", "rewritten": b"second", "new": b"second", "unsent": b"first"}
    assert second.contents() == expected

    assert "is not replicated from this site" in second.run("switchover", code=6)
    second.replicate_to(first)
    second.run("switchover", "--within", f"{DEADLINE_S}s")
    assert first.contents() == second.contents() == expected
    assert first.differences("--metadata") == {}
    with refused("InvalidBucketState"):
        second.write(new=None)
    first.write(**{copy: None, "both": b"resolved"})
    first.wait_for(role="primary", pending=0, problem="")
    assert second.contents() == first.contents()


def test_an_empty_replacement_takes_over_after_an_interrupted_failback(sites, s3, monkeypatch):
    first, second = sites
    s3.put_bucket_versioning(Bucket=second.name, VersioningConfiguration={"Status": "Enabled"})
    second.write(history=b"1", deleted=b"1")
    second.run("promote", "--yes")
    second.write(deleted=None)
    second.replicate_to(first)
    assert "does not replicate to this site" in second.run("switchover", code=6)
    with monkeypatch.context() as patch:  # The second site may replicate the probe back before it is deleted.
        patch.setattr("plasmacloud.lightningstor.sites.administration._probe", lambda *_: asyncio.sleep(0, True))
        first.replicate_to(second)
    assert "is not promoted here" in first.run("switchover", code=6)

    async def interrupt(_):
        with refused("InvalidBucketState"):
            second.write(paused=b"")
        raise asyncio.CancelledError

    async def fail_back(catalog):
        await Switchover(catalog, await catalog.bucket(second.name), print, within_s=DEADLINE_S, force=True).run()

    with monkeypatch.context() as patch:
        patch.setattr(Switchover, "_check_refusals", interrupt)
        with pytest.raises(asyncio.CancelledError):
            second.on_catalog(fail_back)
    second.write(resumed=b"2")
    second.run("switchover", "--within", f"{DEADLINE_S}s")
    assert first.contents() == {"history": b"1", "resumed": b"2"}
    assert [site.status()["role"] for site in sites] == ["primary", "standby"]


@pytest.fixture
def link(objects, sites):
    with contextlib.closing(SiteLink(objects.ports["n1"][0])) as link:
        sites[0].replicate_to(sites[1])
        sites[0].connect(link.url)
        wait_until(lambda: link.sent, "replication uses the link")
        yield link


def test_a_renamed_object_resumes_by_part_and_keeps_its_old_name_until_it_has_arrived(sites, link, s3):
    first, second = sites
    first.write(old=b"1")
    first.wait_until_sent()
    wait_until(lambda: second.status()["received"], "the source has sent its first report")
    link.limit = 6 * MIB
    upload_in_parts(s3, first.name, "new", [bytes(5 * MIB)] * 3)
    written_ms = records.now_ms()
    first.write(old=None)
    first.wait_for(blocked=True)
    link.limit = 12 * MIB
    wait_until(lambda: link.is_cut, "the second outage")
    first.disconnect()  # As after a change of leader, only the store now knows of the upload.
    assert keys(s3, second.name) == ["old"]
    assert second.status()["received"]["complete_ms"] <= written_ms
    link.limit = math.inf
    first.connect(link.url)
    first.wait_until_sent()
    assert (second.contents(), link.sent // MIB) == ({"new": bytes(15 * MIB)}, 17)
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=second.name)
    wait_until(lambda: second.status()["received"]["complete_ms"] > written_ms, "the second site is current")
    assert "has its source's changes up to 20" in second.run("promote", "--yes")


def test_the_interrupted_upload_of_a_deleted_object_is_aborted(sites, link, s3):
    first, second = sites
    link.limit = MIB
    upload_in_parts(s3, first.name, "gone", [bytes(2 * MIB)])
    first.wait_for(blocked=True)
    assert "Uploads" in s3.list_multipart_uploads(Bucket=second.name)
    first.write(gone=None)
    link.limit = math.inf
    first.wait_until_sent()
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=second.name)


def test_replicas_keep_every_kind_of_checksum(sites, s3):
    def checksums(site, key):
        head = s3.head_object(Bucket=site.name, Key=key, ChecksumMode="ENABLED")
        return {name: value for name, value in head.items() if name.startswith("Checksum")}

    first, second = sites
    for algorithm, size in (("SHA1", 0), ("SHA256", 17 * MIB), ("CRC64NVME", 17 * MIB)):
        s3.put_object(Bucket=first.name, Key=algorithm, Body=bytes(size), ChecksumAlgorithm=algorithm)
    upload_in_parts(s3, first.name, "composite", [bytes(17 * MIB), b"end"])
    first.replicate_to(second)
    first.wait_until_sent()
    for key in keys(s3, first.name):
        assert checksums(second, key) == checksums(first, key) != {}
