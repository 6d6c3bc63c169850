"""Integration tests of `workflow.commands.jobs`."""
