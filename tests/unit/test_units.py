"""The units that files state as text."""

from dataclasses import replace

import numpy as np
import pytest

import billow
from transforms.phase_space import normalised_momentum
from workflow.data.contract.units import parse_unit, same_unit, seconds_in
from workflow.data.types import LENGTH
from workflow.streams.array_frames import FrameBuilder

C, CHARGE_C, ELECTRON_KG = 299792458, 1.602176634e-19, 9.1093837139e-31


def test_powers_are_read_but_never_those_of_powers():
    assert same_unit("m**2 s^(-1)", "m2/s")
    assert same_unit("10^-3 s", "ms")
    assert [seconds_in(text) for text in ("9**9**9 s", "9^(9^9) s", "9^999999999 s")] == [None] * 3


@pytest.mark.parametrize(
    ("text", "si"),
    [
        ("km/s", 1e3),
        ("g cm-3", 1e3),
        ("g/cm³", 1e3),
        ("µm", 1e-6),
        ("Å", 1e-10),
        ("GV/m", 1e9),
        ("1e18/cm^3", 1e24),
        ("2.5E-3 m", 2.5e-3),
        ("kilometres/hour", 1 / 3.6),
        ("millibars", 100),
        ("hPa", 100),
        ("%", 0.01),
        ("degrees", np.pi / 180),
        ("MeV/c", 1e6 * CHARGE_C / C),
        ("m_e c", ELECTRON_KG * C),
        ("e", CHARGE_C),
    ],
)
def test_a_known_unit_has_its_factor(text, si):
    assert parse_unit(text).si == pytest.approx(si, rel=1e-8, abs=0)


@pytest.mark.parametrize(
    "text",
    [
        "mc",
        "m c",
        "m*c^2",
        "mc2",
        "a.u.",
        "arb. units",
        "cs",
        "de",
        "c/omega_pe",
        "Mpc/h",
        "B0",
        "°C",
    ],
)
def test_a_normalised_unit_leaves_values_unchanged(text):
    assert parse_unit(text) == billow.Unit(si=1.0, label=text)


@pytest.mark.parametrize(
    "text", ["ppt", "au", "me c", "kT", "Ma", "Re", "pu", "nc", "particles/m3", "pH", "Pm", "EV"]
)
def test_an_ambiguous_unit_is_refused(text):
    assert parse_unit(text) is None


def gamma_beta(momentum, unit):
    particles = {"position": np.zeros((2, 1)), "momentum": np.full((2, 3), momentum)}
    builder = FrameBuilder(units={"e/momentum": unit})
    series, frame = builder.build(
        0, {"n": np.ones(4)}, time=None, particles={"e": particles}, parameters=None, after=None
    )
    return normalised_momentum(replace(frame, units=series.units), "e", "momentum")


@pytest.mark.parametrize("unit", ["mc", "m c", "m_e c", "c", "1", "a.u."])
def test_gamma_beta_reaches_the_model_as_it_was_written(unit):
    assert gamma_beta(0.2, unit) == pytest.approx(0.2)


def test_a_momentum_whose_file_has_only_a_text_for_its_unit_is_converted():
    assert gamma_beta(511, billow.Unit(si=1.0, label="keV/c")) == pytest.approx(1, rel=1e-4)


@pytest.mark.parametrize("unit", ["MeV", "m", billow.Unit(si=1.0, dimension=LENGTH)])
def test_a_momentum_of_another_dimension_is_refused(unit):
    with pytest.raises(billow.BillowError, match="is no momentum"):
        gamma_beta(0.2, unit)
