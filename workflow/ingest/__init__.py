"""Conversion of frames to training samples.

The `coordinator` in the driver assigns the boxes of each iteration to transform actors
(`transform_actor`), which read them from the stream, join secondary streams and apply the `chain`
of transforms. `messages` defines what they exchange, and `in_flight` tracks each iteration until
its samples are ready for replay.
"""
