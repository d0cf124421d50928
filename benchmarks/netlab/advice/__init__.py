"""Follow the advice of ``CommunicationMonitor`` on three links."""
