"""Keep programs written for earlier releases working.

``aliases`` is the table of everything that moved or was renamed. ``restore`` applies it when the package is imported,
and ``adapters`` holds the few released functions and classes whose successors behave differently.
"""
