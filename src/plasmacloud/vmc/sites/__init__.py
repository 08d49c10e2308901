"""Asynchronous replication of VMs to a second cluster.

A *standby* is a stopped VM with its source's UUID. At each site, one API server runs the `coordinator`. It reads the
other site's report, applies the rules of `plasmacloud.vmc.model.site_roles`, and runs a `follower` for each standby::

    source's primary replica <- source's API <- (TLS, token) <- follower -> standby's primary replica

`transfer` has the protocol of a round. Its two ends and the journal are in `plasmacloud.vmc.storage.builtin.sites`.
"""
