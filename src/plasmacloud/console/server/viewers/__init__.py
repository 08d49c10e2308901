"""The data behind graphs, the bucket browser and the query box."""
