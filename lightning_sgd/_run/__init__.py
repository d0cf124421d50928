"""What plug-ins know about a run: its length, log, random states, and the checks before its first step."""
