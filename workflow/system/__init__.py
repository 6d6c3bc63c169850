"""The operating system: files, processes, signals and sockets. Nothing here knows about runs."""
