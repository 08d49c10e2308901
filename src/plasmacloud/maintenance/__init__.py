"""Work across services: upgrades, drills, and what of each service goes into a backup.

Upgrades and drills run on the machine that they are about. Nothing on the network can have a machine killed, or a
program installed.
"""
