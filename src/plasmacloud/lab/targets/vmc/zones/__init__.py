"""The VM suites for two rooms and a distant witness.

They run two rooms and a witness. Room A has two hosts and room B has one, and each host stores disks and runs a ticker.
A round trip takes 2 ms between the rooms and 50 ms to the witness. Before each trial and after the last, every disk
must have a replica in each room, and `plasma host what-if --zones` must say that any zone may die.
"""
