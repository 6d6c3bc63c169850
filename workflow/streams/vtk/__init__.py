"""Read what VTK's readers read, through PyVista; see docs/input-formats.md.

    file or case ──▶ VtkFile ──▶ dataset of one time ──▶ VtkStore ──▶ layouts.OutputSequence

A `VtkStore` presents a dataset as named arrays, so that `source.layout` selects among them as for
any other format. Only the modules of this package import PyVista.
"""
