"""The browser dashboard of a run, computed from its journal alone. `reader` feeds events into
`state`, and `server` serves it read-only or `saved_page` writes it to a file. The front end is
static files and a bundled copy of uPlot (MIT licence); it has no build step and fetches nothing
from other hosts.
"""
