"""The readers of streams and recordings. `workflow.streams.open_reader` chooses among them."""
