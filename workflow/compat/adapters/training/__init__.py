"""The training loop of earlier releases, in which the driver coordinates every step.

It keeps their classes importable; see workflow/compat/. Only the settings named by
`workflow.driver.topology.why_stepwise` still run it.
"""
