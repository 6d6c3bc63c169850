"""The life cycle of a run: build a plan from the config, start the source and the actors, drive
the main loop, take checkpoints, resume from them and write the summary.
"""
