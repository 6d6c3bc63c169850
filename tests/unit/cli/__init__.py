"""Unit tests of `workflow.commands.cli`."""
