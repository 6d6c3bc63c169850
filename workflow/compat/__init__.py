"""Released classes that no run needs. Their old paths lead here through `workflow.aliases`."""
