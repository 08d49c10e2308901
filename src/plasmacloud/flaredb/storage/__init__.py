"""The storage engine of one replica: recent samples in memory, older samples in compressed blocks."""
