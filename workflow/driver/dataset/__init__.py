"""The process behind `billow.dataset`: a run without learners that serves its batches.

One process reads the source for all ranks and DataLoader workers, so there is one ledger, one set
of normalisation statistics and one count of steps. The client is `learners.dataset`.
"""
