"""The symbols that a unit may have, if values are to be converted by it.

Pint takes any prefix on any of its symbols, and so finds a meaning in almost every short word:
`mc` is a thousandth of the speed of light, and `ppt` a pico-pint.
"""

from __future__ import annotations

import re

SYMBOL = re.compile(r"(?<![\d.])[eE](?!\w)|(?![eE][-+]?\d)[^\W\d⁰¹²³⁴-⁹][^\W⁰¹²³⁴-⁹]*|%")
SI_AND_EV = "m g s A K mol cd rad sr Hz N Pa J W C V F ohm Ω S Wb T H lm lx Bq Gy kat eV"
PREFIXES = "yzafpnuµμmkMGTPEZY"  # those for 10 and 100 are usual only in some of `OTHERS`
# Such as the Sun's mass, a thermal energy, an acidity and the magnetic Prandtl number.
AMBIGUOUS = {"Ms", "Gs", "Ts", "Ps", "Es", "kT", "pH", "Pm", "Tm", "EV", "PV"}
OTHERS = {
    "length": "cm dm dam micron Å angstrom bohr inch ft feet mile ly pc kpc Mpc Gpc "
    "astronomical_unit",
    "area and volume": "barn hectare L l mL ml cc",
    "time": "sec msec usec nsec min h hr d day week yr kyr Myr Gyr",
    "mass": "tonne lb amu Da",
    "speed": "knot mph rpm",
    "pressure and viscosity": "hPa bar mbar dbar kbar Mbar atm torr mtorr mmHg psi cP cSt",
    "force and energy": "dyn lbf erg cal kcal Wh kWh MWh hartree Ry",
    "constants": "c e m_e m_p m_n k_B hbar",
    "ratios and angles": "% percent ppm dimensionless deg arcmin arcsec",
    "not converted": "degC degF fahrenheit dB dBm G kG MG mG uG Oe statV statC statA esu",
}
UNPREFIXED = frozenset(" ".join([SI_AND_EV, *OTHERS.values()]).split())
KNOWN = (UNPREFIXED | {p + symbol for p in PREFIXES for symbol in SI_AND_EV.split()}) - AMBIGUOUS

# The prefix m is also the metre, and people leave out the space after it. These readings are usual:
OF_METRES_PER = {"s", "sec", "K"}  # with a negative power, whatever else the unit has
WITH_METRES = (  # as the whole unit
    "Pa s",  # a viscosity, written kg/ms
    "Pa",  # kg/ms2
    "W/m/K",  # a thermal conductivity
    "m K/W",  # its reciprocal
    "J/m/K",
    "mol/m/s",
    "N/m/s",
)

GAMMA_BETA = re.compile(r"m[ *.·]*c|gamma[ *_]*beta|beta[ *_]*gamma")  # of p / (m c)
ARBITRARY = re.compile(
    r"a\. ?u\.?|(arb\.?|arbitrary|code|normali[sz]ed|lattice|reduced)([ _]?u(nits?|\.)?)?", re.I
)
# The scales to which plasma codes normalise. Their values depend on the simulation.
SCALES = re.compile(
    r"mc2?|([oO]mega|ω|w|k)_?[pc][ei]?|lambda_?De?|d_?[ei]|rho_?[sie]|c_?s|v_?(A|th[ei]?)|"
    r"n_(cr?|e)|[^\W\d_]+_?0"
)


def may_be_metres_times(symbol: str) -> bool:
    """Return whether a known symbol is also "m" followed by another one."""
    return symbol in KNOWN and symbol.startswith("m") and symbol[1:] in KNOWN - {"m"}


def is_normalised(text: str) -> bool:
    """Return whether a unit is arbitrary, or refers to a scale of the simulation."""
    if ARBITRARY.fullmatch(text) or GAMMA_BETA.fullmatch(text):
        return True
    symbols = set(SYMBOL.findall(text))
    has_mass = "m" in symbols and not symbols.isdisjoint({"c", "c2"})  # and no metres
    has_hubble_parameter = "h" in symbols and any(name.endswith("pc") for name in symbols)
    return has_mass or has_hubble_parameter or any(map(SCALES.fullmatch, symbols))
