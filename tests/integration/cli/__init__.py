"""Integration tests of `workflow.commands.cli`."""
