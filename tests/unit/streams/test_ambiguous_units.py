"""A unit that people write for two different things is refused, with both of them."""

import pytest

from workflow.data.contract import unit_symbols
from workflow.errors import ConfigError
from workflow.streams.openpmd.units import as_unit


@pytest.mark.parametrize(
    ("text", "product", "prefixed"),
    [
        ("ms-1", "m s^-1", "millisecond^-1"),
        ("ms^-2", "m s^-2", "millisecond^-2"),
        ("ms**-1", "m s**-1", "millisecond**-1"),
        ("ms⁻¹", "m s⁻¹", "millisecond⁻¹"),
        ("msec-1", "m sec^-1", "millisecond^-1"),
        ("K ms-1", "K m s^-1", "K millisecond^-1"),
        ("kg ms-2", "kg m s^-2", "kg millisecond^-2"),
        ("kg/ms", "kg/(m s)", "kg/millisecond"),
        ("kg/ms2", "kg/(m s^2)", "kg/millisecond^2"),
        ("W/mK", "W/(m K)", "W/millikelvin"),
        ("W mK-1", "W m K^-1", "W millikelvin^-1"),
        ("mK/W", "m K/W", "millikelvin/W"),
        ("10-3", "1e-3", "the sum 7"),
        ("10-6 kg", "1e-6 kg", "the sum 4"),
        ("10+3", "1e3", "the sum 13"),
    ],
)
def test_both_readings_are_named(text, product, prefixed):
    with pytest.raises(ConfigError) as refusal:
        as_unit(text)
    assert product in str(refusal.value)
    assert prefixed in str(refusal.value)
    for reading in {product, prefixed} - {prefixed if "sum" in prefixed else ""}:
        assert as_unit(reading).si > 0


@pytest.mark.parametrize("text", ["km-m", "2-1", "1+1 m", "kg - g", "(3-1)*s"])
def test_a_sum_is_no_unit(text):
    with pytest.raises(ConfigError, match="not known, or is ambiguous"):
        as_unit(text)


@pytest.mark.parametrize(
    ("text", "factor"),
    [
        *(("ms", 1e-3), ("1/ms", 1e3), ("mV/ms", 1), ("um/ms", 1e-3), ("mK", 1e-3), ("mm-1", 1e3)),
        *(("m s-1", 1), ("mPa s", 1e-3), ("mW/m2/K", 1e-3), ("mPa/m", 1e-3), ("mN", 1e-3)),
        *(("mmol m-3", 1e-3), ("L mg-1", 1e3), ("1e-3", 1e-3), ("10^-3", 1e-3), ("10**-3", 1e-3)),
        *(("1.e-3 m", 1e-3), ("1E+3", 1e3), ("m^(-1)", 1), ("m ^ -1", 1), ("m**10 s-1", 1)),
    ],
)
def test_a_unit_with_one_usual_reading_is_converted(text, factor):
    assert as_unit(text).si == pytest.approx(factor)


def test_every_symbol_that_is_also_a_product_has_been_judged():
    """The tesla and the gauss come last in a product, and kW h means the same either way."""
    known = unit_symbols.KNOWN
    splits = [(one[:n], one[n:]) for one in known for n in range(1, len(one))]
    products = {a + b for a, b in splits if a in known and b in known and a not in ("m", "T", "G")}
    assert products == {
        *("Wh", "kWh", "MWh", "cc", "cd", "cm", "dBm", "degC", "degF", "dam", "dbar", "dm"),
        *("eV", "hPa", "hbar", "lm", "mlm", "pcd"),
    }
