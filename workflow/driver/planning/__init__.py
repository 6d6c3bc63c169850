"""Turn a config into a plan: build its plug-ins and check that they fit together."""
