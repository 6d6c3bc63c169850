"""The transport that spreads a message over several network links."""
