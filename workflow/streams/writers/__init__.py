"""The writers of streams and files. `workflow.streams.open_writer` chooses among them."""
