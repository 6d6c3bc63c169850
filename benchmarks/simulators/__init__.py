"""In-memory simulations of voting and peer averaging with virtual time, injected faults and
Byzantine workers, for tests and benchmarks.
"""
