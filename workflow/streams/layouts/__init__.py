"""Read arrays that are not openPMD, as `source.layout` declares them; see docs/input-formats.md.

    file or ADIOS2 step ──▶ Store ──▶ Output ──▶ DeclaredStep ──▶ openpmd.Iteration ──▶ frames

A `Store` hides the format. An `Output` is one time of one trajectory in it, and a `DeclaredStep`
gives that output openPMD's names, so that boxes, tiles and recording work as for any other source.
"""
