"""The base of strategies whose replicas differ between rounds."""
