"""CPU, memory, disk and network usage of a host and its guests. Samples stay in memory and never enter the store."""
