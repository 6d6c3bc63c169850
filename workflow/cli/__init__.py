"""The `billow` command: argument parsing in `app`, console output in `console`, and one module
for each larger subcommand.
"""
