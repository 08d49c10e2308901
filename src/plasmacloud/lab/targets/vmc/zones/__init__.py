"""The VM suites for two rooms and a distant witness.

They run two rooms and a witness. Room A has two hosts and room B has one, and each host stores disks and runs a ticker.
A round trip takes 2 ms between the rooms and 50 ms to the witness. Before each trial and after the last, every disk
must have a replica in each room, and `plasma host what-if --zones` must say that any zone may die.

The checks of the data cover the VMs of both rooms. `vm-witness-lost` and `vm-witness-leads` hold their faults for at
least 25 s. The former hits the witness both as the store's leader and as a follower.
"""
