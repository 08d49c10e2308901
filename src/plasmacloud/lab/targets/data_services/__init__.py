"""The LightningStor and FlareDB lab targets. Each node is a whole machine: the service plus a ChainFire member."""
