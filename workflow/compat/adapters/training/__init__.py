"""The released classes with which a program assembles its own training loop.

They give the same updates as before, but wait for each actor that they call. The steps are counted,
journalled and repeated by `StepEngine`.
"""
