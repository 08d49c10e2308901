"""The suite ``cluster-full``: an S3 client and a guest fill machines whose roles share one file system."""
