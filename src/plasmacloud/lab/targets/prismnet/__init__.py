"""The PrismNet suites: real OVN on three machines, continuous traffic, and a new rule right after each fault."""
