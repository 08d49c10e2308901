"""The data path of a storage server: it serves volumes over NBD and forwards their writes to secondary replicas.

Everything here blocks, and runs in threads. Each connection has a thread of its own, so a slow disk or peer holds up
only the requests that need it. System calls, TLS and hashing release the interpreter lock.
"""
