"""Classes of earlier releases that runs no longer use. See workflow/_compat.py."""
