"""The openPMD data model, independent of the storage engine. `layout` maps frames to variables
and attributes; `iteration` reads frames from an open step.
"""
