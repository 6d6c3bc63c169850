"""End-to-end run time, and the cost of the journal and the dashboard."""
