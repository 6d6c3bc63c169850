"""Submit runs to Slurm or Ray Jobs, supervise them in their allocation, and check nodes."""
