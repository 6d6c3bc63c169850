"""Run statistics computed from the journal, and their export to the terminal, NumPy tables,
HTML, CSV and Prometheus.
"""
