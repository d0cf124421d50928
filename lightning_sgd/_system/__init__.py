"""The operating system: commands, files, processes and the terminal."""
