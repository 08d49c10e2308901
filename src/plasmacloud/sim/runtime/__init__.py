"""The simulated environment of a member: clock, event loop, disk, network and store."""
