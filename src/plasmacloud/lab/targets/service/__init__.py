"""Services of the user's own, described in a file: how they are started, written to, read, and asked who leads.

Everything else (faults, load, evidence, judgement) is the lab's.
"""
