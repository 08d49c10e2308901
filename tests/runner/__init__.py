"""The pytest plugins that decide which tests run, in which order, and which of them may skip."""
