"""The agent: the process that makes a host's guests match the records in the store."""
