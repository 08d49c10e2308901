"""LightningStor and FlareDB as targets. A node is a whole machine: the service, and a member of ChainFire."""
