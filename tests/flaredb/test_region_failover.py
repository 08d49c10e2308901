"""The leader of a region is killed, among three real FlareDB servers."""

from flare_cluster import FlareCluster

from support.wait import wait_until


def test_samples_survive_the_death_of_the_region_leader(tmp_path):
    def write(at_ms, server):
        """Repeat a request until it is accepted, as Prometheus does."""
        samples = [({"__name__": "load", "n": "a"}, at_ms, at_ms)]
        wait_until(lambda: cluster.write(samples, server)[0] == 204, "the write is accepted")

    def region_leader():
        stores = cluster.status()["stores"]
        return next(
            (store["name"] for store in stores if any(each.get("leads") for each in store["replicas"].values())), None
        )

    with FlareCluster(tmp_path, "--no-monitoring") as cluster:
        cluster.start("n1", "n2", "n3")
        write(1, "n1")
        cluster.wait_safe()
        leader = wait_until(region_leader, "the region has a leader")
        cluster.servers[leader].kill()
        one, other = sorted(cluster.servers.keys() - {leader})
        write(2, one)
        assert cluster.samples("load", name=other) == {("a", 1): 1, ("a", 2): 2}
