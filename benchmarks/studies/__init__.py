"""Studies that are too costly for three seeds, or need a download. Run them from the root of the repository."""
