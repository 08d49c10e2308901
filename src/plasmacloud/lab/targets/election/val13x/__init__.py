"""VAL13X extends VAL13 with partitions, frozen leaders, kills under load, standbys, poolers and split brain."""
