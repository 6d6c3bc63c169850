"""The second format of `NAME.steps` lists the outputs that a `Writer` was given."""

from pathlib import Path

from workflow.streams.sst.step_range import StepRange

RELEASED = Path(__file__).parent
CONTACT = (RELEASED / "steps-2/contact.txt").read_text()


def test_stored_steps_have_the_outputs_of_their_own_stream():
    steps = StepRange(RELEASED / "steps-2/live.sst")
    assert (steps.outputs_given(CONTACT), steps.outputs_given("")) == (5, 0)
    assert [steps.begin(step) for step in (100, 300)] == [False, True]


def test_the_first_format_has_no_outputs():
    assert StepRange(RELEASED / "run-notice-2/live.sst").outputs_given(CONTACT) == 0
