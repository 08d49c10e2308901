"""The web console, which shows the health of the cluster and whether it can survive the loss of any one machine.

`web` renders the pages as pure functions of a cluster snapshot. `server` serves them over HTTP with live updates,
sign-in and the VM API. The health assessment itself is in `plasmacloud.operations.health`, which `plasma status` also
uses.
"""
