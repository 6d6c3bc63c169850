"""Planners decide what each block contains; see `workflow.training.protocols.Planner`."""
