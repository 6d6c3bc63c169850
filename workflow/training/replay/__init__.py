"""Insert samples into the replay shards, and draw the micro-batches of the coming steps."""
