"""Units as text. Pint interprets those that files give."""

from __future__ import annotations

import math
import re
from functools import cache, lru_cache
from typing import Any

from workflow.data.contract import unit_symbols
from workflow.data.types import Unit

BASE_UNITS = ("m", "kg", "s", "A", "K", "mol", "cd")
QUANTITIES = ("length", "mass", "time", "current", "temperature", "substance", "luminosity")
SPELLINGS = {  # of the CF conventions, and what Pint calls them
    r"(?i)\bdeg(?:rees?)?[ _.]*c(?:elsius)?\b|\bcelsius\b": "degC",
    r"(?i)\bdeg(?:rees?)?[ _.]*k(?:elvin)?\b|\bkelvin\b": "K",
    r"(?i)\bdegrees?_?(?:north|east|n|e)\b": "degree",
    r"(?i)\bmet(?:er|re)s?\b": "m",
    r"(?i)\bpascals?\b": "Pa",
    r"\bdegC(?=\s*\S)": "K",  # in a product, it is a difference
    r"\bmb\b": "millibar",
    r"^\s*/": "1/",
    r"(?<=[A-Za-z])(?<!\d[eE])(?<!\d\.[eE])(-?\d)": r"^\1",
    r"\.(?=[A-Za-z])(?![eE]-?\d)": " ",
}
SYNONYMS = {"deg_F": "degF", "degree_F": "degF", "ppmv": "ppm", "ppb": "1e-9", "ppbv": "1e-9"}
NAME = re.compile(r"[A-Za-z_]{3,}")
POWER = re.compile(r"\s*(\^|\*\*)\s*\(?[-+]?\d+\)?|⁻?[⁰¹²³⁴-⁹]+")
POWER_OF_TEN = re.compile(r"(?<![\w.^*])10\s*([-+]\s*\d+)")
SUM = re.compile(r"(?<![\s^*(])(?<!\d[eE])(?<!\d\.[eE])\s*[-+]")  # which Pint would evaluate
MAX_LENGTH = 80  # of a text that may be a unit
# Pint evaluates its input, so a file's "9**9**9" would never end. Units have small, plain powers.
LARGE_POWER = re.compile(r"(\^|\*\*)(?!\s*\(?[-+]?\d\d?(\.\d+|/\d)?\)?(?!\d|[\s)]*(\^|\*\*)))")


def unit_text(dimension: tuple[float, ...]) -> str:
    """Return powers of the SI base units as text, such as "m s^-1"."""
    powers = zip(BASE_UNITS, dimension, strict=False)
    return " ".join(unit if n == 1 else f"{unit}^{n:g}" for unit, n in powers if n)


@lru_cache(maxsize=1024)
def same_unit(first: str, second: str) -> bool:
    """Return whether two texts are spellings of one unit, such as "m/s" and "m s-1"."""
    if first == second:
        return True
    if is_gamma_beta(first) and is_gamma_beta(second):
        return True
    one, other = _in_base_units(_pint_names(first)), _in_base_units(_pint_names(second))
    if one is None or other is None:
        return first.casefold() == second.casefold()
    return bool(one.units == other.units) and math.isclose(one.magnitude, other.magnitude)


def _pint_names(text: str) -> str:
    """Write names such as "Joules" and "ppmv" as Pint needs them. Symbols keep their case."""

    def renamed(found: re.Match[str]) -> str:
        name = SYNONYMS.get(found[0], found[0])
        return name if _registry().parse_unit_name(name) else name.lower()

    return NAME.sub(renamed, text) if len(text) <= MAX_LENGTH else text


def seconds_in(unit: str) -> float | None:
    """Return the length of a unit of time, such as "0.5 ps", or None if it is none."""
    quantity = _in_base_units(unit)
    return float(quantity.magnitude) if quantity is not None and quantity.check("[time]") else None


@lru_cache(maxsize=1024)
def parse_unit(text: str) -> Unit | None:
    """Return the unit that a text such as "km/s" names, or None if it names none.

    One that no factor converts to SI, such as degC, dB or a normalised unit, is kept as a label.
    """
    if len(text) > MAX_LENGTH:
        return None
    if unit_symbols.is_normalised(text):
        return Unit(si=1.0, label=text)
    if two_readings(text) or SUM.search(_respelled(text)):
        return None
    if not all(map(_is_known, unit_symbols.SYMBOL.findall(_respelled(text)))):
        return None
    one, two = _in_base_units(text), _in_base_units(text, times=2)
    if one is None or two is None or not 0 < one.magnitude < math.inf:
        return None
    dimension = tuple(float(one.dimensionality.get(f"[{name}]", 0)) for name in QUANTITIES)
    is_gaussian = dimension[1] % 1 != 0  # as Pint takes the gauss
    if is_gaussian or not math.isclose(two.magnitude, 2 * one.magnitude):
        return Unit(si=1.0, label=text)
    return Unit(si=float(f"{one.magnitude:.15g}"), dimension=dimension)


def two_readings(text: str) -> tuple[str, str] | None:
    """Return two plain spellings of a text, if people write it for both."""
    if len(text) > MAX_LENGTH:
        return None
    if found := POWER_OF_TEN.search(text):
        term = int(found[1].replace(" ", ""))
        return f"'{text[: found.start()]}1e{term}{text[found.end() :]}'", f"the sum {10 + term}"
    plain = _respelled(text)
    for found in unit_symbols.SYMBOL.finditer(plain):
        symbol, before, after = found[0], plain[: found.start()], plain[found.end() :]
        if not unit_symbols.may_be_metres_times(symbol):
            continue
        power = POWER.match(after)
        exponent, rest = (power[0], after[power.end() :]) if power else ("", after)
        product = f"m {symbol[1:]}{exponent}"
        is_divisor = before.rstrip().endswith("/")
        product = before + (f"({product})" if is_divisor else product) + rest
        is_rate = "-" in exponent or "⁻" in exponent
        if _is_plausible(product, symbol[1:] if is_rate else "", others=before + " " + rest):
            prefix, name, _ = _registry().parse_unit_name(symbol)[-1]
            return f"'{product}'", f"'{before}{prefix}{name}{after}'"
    return None


def _is_plausible(product: str, divisor: str, *, others: str) -> bool:
    """Return whether metres times a unit, or per a `divisor`, is what a writer may have meant."""
    if divisor in unit_symbols.OF_METRES_PER:
        return True
    quantity = _in_base_units(product)
    if quantity is None or "m" in unit_symbols.SYMBOL.findall(others):  # nobody writes m twice
        return False
    return any(quantity.check(_registry()(one).dimensionality) for one in unit_symbols.WITH_METRES)


def is_gamma_beta(text: str) -> bool:
    """Return whether a unit of momentum is the particle's own mass times the speed of light."""
    return bool(unit_symbols.GAMMA_BETA.fullmatch(text))


def _is_known(word: str) -> bool:
    """Accept the known symbols, and their names in full, such as "kilometers"."""
    if word in unit_symbols.KNOWN:
        return True
    spelled = re.sub("(met|lit)re", r"\1er", word)
    return any(
        name in _known_names() and spelled in (prefix + name, f"{prefix}{name}s")
        for prefix, name, _ in _registry().parse_unit_name(word)
    )


@cache
def _known_names() -> frozenset[str]:
    readings = map(_registry().parse_unit_name, unit_symbols.UNPREFIXED)
    return frozenset(found[0][1] for found in readings if found)


def _respelled(text: str) -> str:
    for spelling, replacement in SPELLINGS.items():
        text = re.sub(spelling, replacement, text)
    return text


def _in_base_units(text: str, times: int = 1) -> Any:
    if len(text) > MAX_LENGTH:
        return None
    text = _respelled(text)
    if LARGE_POWER.search(text):
        return None
    registry = _registry()
    try:
        quantity = registry.Quantity(text)
        return registry.Quantity(times * quantity.magnitude, quantity.units).to_base_units()
    except Exception:  # Pint's parser raises many types
        return None


@cache
def _registry() -> Any:
    import pint  # takes half a second, and most runs never need it

    return pint.UnitRegistry()
