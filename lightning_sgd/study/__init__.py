"""``lightning-sgd study``: tuned comparisons of methods and their controls, and the workloads they run on."""
