"""Takes this machine down on purpose, while the cloud can spare it: for an upgrade, or for a drill.

Both run on the machine that they are about. Nothing on the network can have a machine killed, or a program installed.
"""
