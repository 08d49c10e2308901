"""User operations on snapshots, and what is made from them: rollbacks, clones, images and disk files."""
