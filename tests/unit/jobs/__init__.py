"""Tests of workflow.jobs."""
