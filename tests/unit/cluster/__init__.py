"""Tests of workflow.cluster."""
