"""What frames, samples and plug-ins are."""
