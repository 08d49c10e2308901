"""FlareDB, and remote write as Google's protobuf reads and writes it."""

import json
import secrets
from urllib.parse import urlencode

import cramjam
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from plasmacloud.flaredb.storage.native import load_kernels
from served_cluster import ServedCluster, http
from support.wait import wait_until

MESSAGES = {
    "Label": "bytes name 1, bytes value 2",
    "Sample": "double value 1, int64 time 2",
    "Span": "sint32 offset 1, uint32 length 2",
    "Histogram": "uint64 count 1, double sum 3, sint32 schema 4, *Span spans 11, *sint64 deltas 12, int64 time 15",
    "Series": "*Label labels 1, *Sample samples 2, *bytes histograms 4",
    "Write": "*Series series 1",
    "Series2": "*uint32 labels 1, *Sample samples 2, *bytes histograms 3, *bytes exemplars 4",
    "Write2": "*bytes symbols 4, *Series2 series 5",
    "Matcher": "int32 op 1, string name 2, string value 3",
    "Query": "int64 start 1, int64 end 2, *Matcher matchers 3",
    "Read": "*Query queries 1",
    "Results": "*Write results 1",
}


def _classes():
    file, pool = descriptor_pb2.FileDescriptorProto(name="remote", syntax="proto3"), descriptor_pool.DescriptorPool()
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for kind, field, number in map(str.split, fields.split(",")):
            one = kind.lstrip("*")
            typed = {"type": "TYPE_MESSAGE", "type_name": one} if one in MESSAGES else {"type": f"TYPE_{one.upper()}"}
            message.field.add(name=field, number=int(number), label=3 if kind != one else 1, **typed)
    pool.Add(file)
    return {name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in MESSAGES}


PROTO = _classes()


def wire(samples, second=False):
    """Encode (labels, time, value) tuples as a remote write request."""
    request = PROTO["Write2"](symbols=[b""]) if second else PROTO["Write"]()
    for labels, at_ms, value in samples:
        series = request.series.add(samples=[{"time": at_ms, "value": value}])
        for name, text in labels.items():
            if second:
                series.labels.extend([len(request.symbols), len(request.symbols) + 1])
                request.symbols.extend([name.encode(), text.encode()])
            else:
                series.labels.add(name=name.encode(), value=text.encode())
    return request.SerializeToString()


class FlareCluster(ServedCluster):
    def __init__(self, directory, *flags, long_leases=False):
        load_kernels()  # A first compilation must not count against the deadline for a server's start.
        super().__init__("flaredb", directory, *flags, long_leases=long_leases)

    def write(self, samples, name="n1", tenant="default", second=False):
        return self.send(wire(samples, second), name, tenant, second)

    def send(self, request, name="n1", tenant="default", second=False):
        kind = "application/x-protobuf" + ";proto=io.prometheus.write.v2.Request" * second
        headers = {"Content-Type": kind, "Content-Encoding": "snappy", "X-Scope-OrgID": tenant}
        return http(f"{self.url(name)}/api/v1/write", bytes(cramjam.snappy.compress_raw(request)), headers)

    def get(self, what, name="n1", tenant="default", status=200, **parameters):
        form = urlencode({key.replace("match", "match[]"): value for key, value in parameters.items()}).encode()
        got, body, _ = http(f"{self.url(name)}/api/v1/{what}", form, {"X-Scope-OrgID": tenant})
        assert got == status, body
        return json.loads(body)["data" if status == 200 else "error"]

    def samples(self, selector, label="n", **where):
        """Values by one label and the time."""
        found = self.get("query", query=f"{selector}[99y]", **where)["result"]
        return {
            (each["metric"].get(label), round(at * 1000)): float(value)
            for each in found
            for at, value in each["values"]
        }


class SiteTenant:
    """A new tenant that stands for a site. Its samples are a dictionary from the label ``n`` and the time to values."""

    def __init__(self, cluster, name=None):
        self.cluster, self.name = cluster, name or f"t{secrets.token_hex(4)}"
        if name != "default":
            self.run("create")
        wait_until(lambda: self.write({}) == 204, "the tenant has a region")

    def run(self, verb, *arguments, code=0):
        return self.cluster.run("flaredb", "tenant", verb, self.name, *arguments, code=code).output

    def ask(self, verb, *arguments):
        return self.cluster.ask("tenant", verb, self.name, *arguments, code=None)

    def write(self, samples):
        rows = [({"__name__": "load", "n": n}, at_ms, value) for (n, at_ms), value in samples.items()]
        return self.cluster.write(rows, tenant=self.name)[0]

    def samples(self):
        return self.cluster.samples("load", tenant=self.name)

    def record(self):
        return next(each for each in self.cluster.status()["tenants"] if each["name"] == self.name)

    def forward_to(self, other):
        self.run("replicate", f"{other.cluster.url()}/api/v1/write", "--as", other.name)

    def wait_for(self, field, text):
        wait_until(lambda: text in str(self.ask("replication")[field]), f"the {field} of {self.name} shows {text}")
