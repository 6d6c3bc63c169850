"""Child processes: helpers that serve one object, their channel, and exit with the parent."""
