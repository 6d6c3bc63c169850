"""The units that files state as text."""

from workflow.contract.units import same_unit, seconds_in


def test_powers_are_read_but_never_those_of_powers():
    assert same_unit("m**2 s^(-1)", "m2/s")
    assert same_unit("10^-3 s", "ms")
    assert [seconds_in(text) for text in ("9**9**9 s", "9^(9^9) s", "9^999999999 s")] == [None] * 3
