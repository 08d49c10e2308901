"""The LightningStor and FlareDB lab targets. Each node is a whole machine: the service plus a ChainFire member.

These targets run the common scenarios that need no leader, besides their own. `s3-node-failure` adds data with each
trial, so from about twenty trials it needs `--threshold s3-node-failure.rejoin_max_ms=600000`.
"""
