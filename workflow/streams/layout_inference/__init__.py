"""Infer `source.layout` from a source that is not openPMD.

`listing` samples the source. `conventions` recognises the schemas of known codes; otherwise `grids`
and `tables` work from dimension names, coordinates and shapes. `infer` ties them together, and
`changes` reads the result to see which records vary.
"""
