"""What machines see of themselves and of each other, without the store."""
