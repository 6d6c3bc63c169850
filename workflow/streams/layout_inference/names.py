"""The names that simulation codes commonly give to their arrays and dimensions."""

import re

TIME = re.compile(
    r"t|ts|tt|times?|x?time_?(counter|s|values?|whole)?|t-coordinate|t(ime)?_?(array|vec(tor)?)|"
    r"(sim|simulation|physical|current|valid|model|ocean|solution|elapsed)[_ ]?times?",
    re.I,
)
TEMPERATURE = re.compile(r"T[Ss]?")  # names that `TIME` matches too
STEP = re.compile(r"[ni]?_?(time_?)?steps?|[ni]?_?cycles?|it|n?iter(ations?)?|itime|tstep", re.I)
STEP_SIZE = re.compile(r"dt|delta_?t|time_?step(_size)?|step_?size", re.I)
SIZES = re.compile(  # numbers that describe the file rather than the simulation
    r"_.*|n_?[xyzt]|n_.*|num.*|n(atoms|procs|ranks|columns|me|steps|dims?|cells|nodes)|.*version.*|"
    r".*(count|size|length|offset|rank|types?)",
    re.I,
)
# The text before the number of a group or an array.
OF_TRAJECTORIES = re.compile(
    r"(traj\w*|run|sim\w*|sample|member|case|seed|realization)\W?_?$", re.I
)
OF_OUTPUTS = re.compile(r"(step|iter\w*|cycle|snap\w*|out\w*|frame|time|\bt)s?\W?_?$", re.I)
PARTS = re.compile(r"(level|lev|block|patch|rank|proc|domain|species|type)\W?_?$", re.I)
RANK = re.compile(r"(my|mpi)?_?(rank|pe|proc)(_?id)?|pe_[xyz]ind", re.I)  # of a file's writer
RANKS_ALONG_AXIS = re.compile(r"N[XYZ]PE")  # of BOUT++, which writes a file per rank
VARIANT = r"([_-].*|[cfuvtgh]|[cf]aa|s|dim)?"  # as in x_stag or xc
DIMENSIONS = {
    "time": r"n?t|times?|frames?|records?|snapshots?|time_.*|.*_time",
    "x": rf"(n?x|grid_x|lon|longitude|west_east|xi){VARIANT}",
    "y": rf"(n?y|grid_y|lat|latitude|south_north|eta){VARIANT}",
    "z": rf"(n?z|p?lev|level|depth|height|altitude|bottom_top|layer){VARIANT}",
    "trajectory": r"(trajector(y|ie)|member|ensemble|ens|reali[sz]ation|sample|run|case)s?(_id)?|"
    r"batch|number",
    "component": r"n?_?(comp(onent)?|channel|var(iable)?|field|vector)s?|spatial|species",
    "point": r"(n|num)?_?(atom|node|particle|point|cell)s?|n?_?vertices|ncol",
}
VERTICAL = re.compile(  # further names of z, which count only for a dimension beside x and y
    r".*(lev|depth|height|layer|pres|isobaric|vert|sigma).*|n?k|z.*|alt|s_rho|s_w|pfull|phalf", re.I
)
BOOKKEEPING = re.compile(
    r"(.*_)?(ranks?|owner|procs?|partition|offsets?|counts?|ids?|ghosts?|b(ou)?nds)|nme|vtk.*|"
    r"NumberOf.*|.*(wall|cpu)_?time.*|timers?|timings?|(.*_)?seed|(set|write)_number|writes",
    re.I,
)
INPUTS = re.compile(r"x|a|inputs?|coeff(icient)?s?", re.I)
OTHER_POSITION = re.compile(r"(unwrapped|wrapped|scaled)_coordinates", re.I)  # of LAMMPS
POSITION = re.compile(
    r"pos(itions?)?|coord(inate)?s?|points|xyz|geometry|vertices|nodes|r|x|"
    + OTHER_POSITION.pattern,
    re.I,
)
CELLS = re.compile(
    r"cells|conn\w*|topology|triangles|elements|volumes|faces|tets|quads|\w*face_nodes", re.I
)
ONE_POSITION = re.compile(
    r"(?:coord_?|pos(?:ition)?_?|\w*node_?)?([xyz])(?:_?coord|cell)?|x([123])", re.I
)
MEMBER_NUMBER = re.compile(DIMENSIONS["trajectory"] + "|index|sim(ulation)?s?", re.I)
PARAMETERS = re.compile(r"(.*_)?(param(eter)?s?|theta|mu|coeff?(icient)?s?|conditions)", re.I)
DECLARED = re.compile(r"(^|[/_])(param(eter)?s?|inputs?)($|/)", re.I)  # in the path of a setting
OF_THE_JOB = re.compile(  # numbers that say when and how a simulation was computed
    r"_.*|.*version.*|.*(wall|cpu|run|creation)_?time.*|timers?|timings?|elapsed.*|.*timestamp|"
    r"(.*_)?date|created.*|n(um)?_?(procs|ranks|threads)|residuals?",
    re.I,
)
ENCODING = re.compile(  # attributes that say how to read their array
    r"_.*|GRIB_.*|scale_factor|add_offset|missing_value|valid_(min|max|range)|start_index|"
    r"(dim|sample|time)_varying"
)
OF_AN_ARRAY = re.compile(ENCODING.pattern + r"|(.*_)?(min|max|mean|std|rms|norm|sum)(imum)?", re.I)
