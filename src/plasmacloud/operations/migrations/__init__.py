"""Store migrations, which bring the records of earlier releases into today's format."""
