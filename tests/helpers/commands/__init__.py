"""The admin API, the command line, and the daemon as a process of its own."""
