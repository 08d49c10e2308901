"""`plasma server`: starts, watches and stops the roles of one machine."""
