"""PrismNet under test: real OVN on three machines, packets all the time, and a new rule right after each fault."""
