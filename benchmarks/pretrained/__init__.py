"""The cost of every plug-in on real model architectures, beside plain Lightning."""
