"""The `billow` command: argument parsing in `app`, console output in `console`, and a module
for each command or family of commands.
"""
