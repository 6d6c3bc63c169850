"""Tests of workflow.commands.jobs."""
