"""The names under which particle codes write their records."""

from __future__ import annotations

import re
from collections.abc import Collection

WEIGHTING = "weighting"  # openPMD's name
WEIGHTS = (WEIGHTING, "weight", "weights", "Weight", "particle_weight")  # these mean nothing else
OTHER_WEIGHTS = re.compile(r"(particles?_?|macro_?)?(weight(ing)?s?|wei|wgt|wght|wt|w)", re.I)
MOMENTUM_RECORDS = ("momentum", "momentumPrev1")  # openPMD's and PIConGPU's records
MOTION_RECORD = re.compile(
    r"(particle_)?(momentum|momenta|mom|velocity|velocities|vel|p|u|v)", re.I
)
MOTION = re.compile(MOTION_RECORD.pattern + r"(/\w+|_?[xyz123])", re.I)  # one component
SELDOM_A_FIELD = re.compile(r"px|p1|ux|particle_.*", re.I)  # among those names
VELOCITY = re.compile(r"v|vel|velocit(y|ies)", re.I)
VELOCITY_COMPONENT = re.compile(r"v([xyz])")
POSITION_COMPONENT = re.compile(r"position/.*|[xyz]|x[123]")
IDENTIFIER = re.compile(r"ids?|identifier|tag|particle_?ids?", re.I)
OF_PIC_CODES = re.compile(r"p1|u[x1]?", re.I)  # momenta of OSIRIS, VPIC and iPIC3D


def motion_components(components: Collection[str]) -> list[str]:
    """Return those of a species' components, such as "px", that are momenta or velocities."""
    is_uvw = {"u", "v"} <= {name.lower() for name in components}
    plain = ("u", "v", "w") if is_uvw else ()
    found = [name for name in components if MOTION.fullmatch(name) or name.lower() in plain]
    return found or [name for name in components if MOTION_RECORD.fullmatch(name)]  # as in 1-D


def likely_weights(components: Collection[str]) -> str | None:
    """Return the one of a species' components that is most likely its weights."""
    motion = motion_components(components)
    found = [name for name in WEIGHTS if name in components]
    found += [name for name in components if OTHER_WEIGHTS.fullmatch(name) and name not in motion]
    if "q" in components and any(map(OF_PIC_CODES.fullmatch, motion)):
        found.append("q")  # the charge of a whole macro-particle
    return found[0] if found else None
