"""Conversion of frames to training samples. The coordinator assigns the boxes of each iteration
to transform actors, which read them from the stream, join secondary streams and apply the
transform chain.
"""
