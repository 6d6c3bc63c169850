"""Conversion of frames to training samples.

In the driver, `scheduling` assigns the boxes of each iteration to the `actors`, which read them and
apply the `chain` of transforms. `local` does the same in one process. They share the other modules.
"""
