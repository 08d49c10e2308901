"""The Ceph client, which an RBD pool's server and the hosts of its guests both use."""
