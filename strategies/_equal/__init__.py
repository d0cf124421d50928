"""The base of strategies whose replicas are equal after every step."""
