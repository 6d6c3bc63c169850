"""Find the actor, host or link that slows a run down, and the kind of failure.

    agents -> collector -> snapshots -> features -> classifier -> failure graph -> incidents

The pipeline follows ClusterRCA (arXiv:2506.20673). The features and the walk are Billow's own.
"""
