"""Run configuration: the schema, the loader that merges YAML files with command-line overrides,
and the template that `billow init` prints.
"""
