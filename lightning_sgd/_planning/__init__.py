"""The choice of a strategy, which ``lightning-sgd plan`` and ``CommunicationMonitor`` share."""
