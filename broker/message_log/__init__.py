"""The message log: its hook, and the lines, file names, writing, recovery and retention behind it."""
