"""The samples of one replica: in memory, then in Parquet."""
