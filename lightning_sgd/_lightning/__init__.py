"""Every use of Lightning's private API, and every patch of Lightning's or a user's objects.

The functions here only give access; what a plug-in does with it stays in the plug-in. Each target
has a contract test in `tests/lightning_contracts/`: run these first after upgrading Lightning.
"""
