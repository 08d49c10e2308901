"""Data of different origins stays apart: the alerts of tenants, and the series of OTLP senders."""

import itertools
import json

from plasmacloud.flaredb.formats.otlp import OtlpExport
from plasmacloud.flaredb.labels import read_key
from plasmacloud.flaredb.rules.notifier import receiver_labels


def test_no_two_alerts_reach_the_receiver_with_the_same_labels():
    own = [
        {name: value for name, value in zip(("tenant", "exported_tenant"), values, strict=True) if value}
        for values in itertools.product(("", "shop", "blog"), repeat=2)
    ]
    sent = [receiver_labels(tenant, labels) for tenant in ("default", "shop", "blog") for labels in own]
    assert len({frozenset(labels.items()) for labels in sent}) == 27
    assert receiver_labels("default", {"host": "db1"}) == {"host": "db1"}
    assert receiver_labels("shop", {"host": "db1"}) == {"host": "db1", "tenant": "shop"}


def test_otlp_senders_without_an_instance_id_are_told_apart_by_their_host():
    def sender(attributes):
        listed = [{"key": key, "value": {"stringValue": value}} for key, value in attributes.items()]
        metric = {"name": "load", "gauge": {"dataPoints": [{"timeUnixNano": "5000000", "asDouble": 1}]}}
        return {"resource": {"attributes": listed}, "scopeMetrics": [{"metrics": [metric]}]}

    senders = {"host.name": "a"}, {"host.name": "b"}, {"host.name": "b", "service.instance.id": "c"}
    export = OtlpExport(json.dumps({"resourceMetrics": [*map(sender, senders)]}).encode(), as_json=True)
    series = [read_key(key) for key, _, _ in export.samples()]
    assert [labels["instance"] for labels in series if labels["__name__"] == "load"] == ["a", "b", "c"]
