"""The clusters of the client's tests serve here, too."""

from cluster_fixtures import cluster, member_faults

__all__ = ["cluster", "member_faults"]
