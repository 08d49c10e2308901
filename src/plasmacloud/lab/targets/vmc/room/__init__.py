"""The faults of a small server room: three machines with one cable each, one switch, and a new cluster's timers.

Each machine runs a store member, a storage server and a ticker guest. In odd trials, the guests run away from their
primary replicas, as they do after a migration, and in even trials beside them.

An unplugged cable is a switch port that is down, so the machine's NIC loses its carrier. The proof is that NIC's state
and its count of received frames. A late port has a carrier but forwards nothing, as under the spanning tree protocol.

- `no-restart`: No guest boots again, from the fault until the next one. The last trial lasts until a restart would
  have been due.
- `writing-again`: The time from the network's return, which is that of the last port, until all guests write steadily.
- `others-stall`: The longest time in which a guest of another host had no write acknowledged.

``interruptions.jsonl`` has the beginning and the end of each interruption.
"""
