"""What the page says about its numbers: titles, units, meanings, and what stands for no data."""

from __future__ import annotations

from workflow.page.charts import ChartInfo

ABOUT = (
    ChartInfo(
        name="learning/total", title="Loss", unit="no unit", x="step",
        meaning="What training makes small: the mean over all learners of a step. 'Held out' is "
        "the loss on samples that are never learnt from.",
        nothing="No training step was taken yet.",
    ),
    ChartInfo(
        name="forgetting/windows", title="Loss by window of simulation time", unit="no unit",
        x="step",
        meaning="Each curve is the loss on held-out samples from one time of the simulation, "
        "named by its iteration. One that rises is being forgotten.",
        nothing="Not measured yet. The config says how often: held_out.evaluate_every.",
    ),
    ChartInfo(
        name="stream/rate", title="Speed", unit="iterations/s",
        meaning="Iterations that the simulation finished, and that the run received, per second; "
        "over the last ten.",
        nothing="No two iterations have come yet.",
    ),
    ChartInfo(
        name="stream/lag", title="Behind the simulation", unit="iterations",
        meaning="Iterations that the simulation has finished and the run has not received yet.",
        nothing="Known only of a simulation that the run itself started.",
    ),
    ChartInfo(
        name="stream/held_up", title="Simulation held up", unit="% of its time",
        meaning="How much of its time the simulation waits because readers are slower; over the "
        "last ten iterations.",
        nothing="Known only of a simulation that the run itself started.",
    ),
    ChartInfo(
        name="stream/queue", title="Queue", unit="iterations",
        meaning="Iterations that wait in memory or on disk to be sent.",
        nothing="This stream has no queue of ours, only its engine's.",
    ),
    ChartInfo(
        name="replay/fill", title="Samples kept for replay", unit="samples",
        meaning="The now-buffer has the newest samples, the reservoir a choice of all before; "
        "both over all parts.",
        nothing="No sample has come yet.",
    ),
    ChartInfo(
        name="replay/ages", title="Age of what is kept", unit="samples", x="age",
        meaning="How many iterations of the simulation have come since a sample was made: how much "
        "of the past is in replay now.",
        nothing="No sample has come yet.",
    ),
    ChartInfo(
        name="replay/phases", title="Share of each phase", unit="% of samples",
        meaning="The simulation so far, cut into four equal times. 25 % each: replay knows all of "
        "it evenly. One that falls is on its way to being forgotten.",
        nothing="No sample has come yet.",
    ),
    ChartInfo(
        name="physics/energy", title="Field energy", unit="J/m\u00b3, logarithmic", x="iteration",
        log=True, meaning="Mean energy density of the electric and of the magnetic field. In an "
        "instability it grows exponentially, a straight line here, until it saturates.",
        nothing="No iteration was looked at yet.",
    ),
    ChartInfo(
        name="physics/waves", title="Waves of B_z along x", unit="T, logarithmic", x="iteration",
        log=True, meaning="Amplitude of each wave, by how many of its lengths are in the box. The "
        "fitted line has the growth rate of the one that leads, in its linear phase.",
        nothing="No iteration was looked at yet.",
    ),
    ChartInfo(
        name="physics/density", title="Density", unit="", x="iteration",
        meaning="Of the particles that are learnt from, in the newest iteration that was looked "
        "at; over its mean. Zoom a chart over iterations to see an earlier one.",
        nothing="No picture was taken yet.",
    ),
    ChartInfo(
        name="physics/field", title="B_z", unit="", x="iteration",
        meaning="The magnetic field out of the plane shows the vortices. In three dimensions, its "
        "middle plane.",
        nothing="No picture was taken yet.",
    ),
    ChartInfo(
        name="physics/truth", title="True phase space", unit="", x="step",
        meaning="Where particles are in u_x and u_y, in the newest window of the simulation that "
        "is held out.",
        nothing="Nothing was held out, or learnt, yet.",
    ),
    ChartInfo(
        name="physics/model", title="Model's phase space", unit="", x="step",
        meaning="The particles that the model makes in their place, on the same axes. Zoom a "
        "chart over training steps to see what it knew earlier.",
        nothing="Nothing was held out, or learnt, yet.",
    ),
    ChartInfo(
        name="learners/members", title="Who was there", unit="",
        meaning="A bar for each learner, from its joining to its loss. A gap is a restart.",
        nothing="No learner has joined yet.",
    ),
    ChartInfo(
        name="learners/rate", title="Training speed", unit="steps/s",
        meaning="Training steps per second, over the last ten.",
        nothing="No two training steps were taken yet.",
    ),
    ChartInfo(
        name="learners/wait", title="Wait share", unit="% of its time",
        meaning="How much of its time each learner computes no gradient: it waits for data or for "
        "others, or applies updates. Over the last ten steps.",
        nothing="No training step was taken yet.",
    ),
    ChartInfo(
        name="reducer/heard", title="Offers to each update", unit="offers", x="step",
        meaning="How many learners' gradients were heard in a step, and how many were missing. "
        "With votes: gradients of how many parts of the batch.",
        nothing="There was no update yet.",
    ),
    ChartInfo(
        name="reducer/norms", title="Length of each offer", unit="norm, no unit", x="step",
        meaning="The norm of each learner's gradient, and of the update made from all. One far "
        "from the others is broken, or lies.",
        nothing="There was no update yet.",
    ),
    ChartInfo(
        name="reducer/angles", title="Angle to the update", unit="degrees", x="step",
        meaning="0: the learner wants what was done. 90: something unrelated. Above 90: the "
        "opposite.",
        nothing="There was no update yet, or it came from several reducers, none of which sees "
        "whole offers.",
    ),
    ChartInfo(
        name="events/times", title="When it happened", unit="",
        meaning="A mark for each event, on the same time as the other charts.",
        nothing="Nothing happened yet.",
    ),
)  # fmt: skip

MEANINGS = {  # label of `LiveView.rows` -> its panel, and what it means
    "state": ("run", "From the run's summary, or its heartbeat and process where it has none."),
    "stream": ("stream", "Running, stalled, ended by the simulation, or the producer was lost."),
    "frames": ("stream", "A frame is one rank's box of one iteration."),
    "data": ("stream", "What the stream offered, what was read of it, what was kept as samples."),
    "plasma": ("physics", "From iterations that an actor looked at in passing."),
    "samples": ("replay", "Training examples made from frames."),
    "training": ("learners", "An update is skipped when too few learners were heard in time."),
    "loss": ("learning", "Mean over the learners: of the first and of the last step."),
    "held-out loss": ("learning", "On samples never learnt from, in the first and the last exam."),
    "forgetting": ("forgetting", "Backward transfer below zero: the past was forgotten."),
    "learners": ("learners", "Those who take part now."),
    "suspects": (
        "reducer",
        "Learners that opposed nearly every update, or were found out by votes.",
    ),
    "weights": ("learners", "Honest learners hold the same weights, bit for bit."),
    "checkpoint": ("run", "From here `billow run --resume` goes on."),
    "summary": ("run", "Its first loss is that of the untrained weights."),
}

FAULTS = {"lost", "torn", "broken", "inject", "skipped", "late", "refused"}
VERDICTS = {"excluded", "doubted"}
KINDS = {
    "join": "joined", "restart": "restarts", "resume": "restarts", "written": "checkpoints",
}  # fmt: skip


def event_lane(event: str) -> str:
    """The lane of an event on the common time line."""
    area, _, verb = event.rpartition("/")
    if verb in FAULTS:
        return "faults"
    if verb in VERDICTS:
        return "verdicts"
    return KINDS.get(verb, "run" if area == "run" else "stream")


def loss_chart_info(term: str) -> ChartInfo:
    """The chart of a term of the loss; the total has one from the beginning."""
    return ChartInfo(
        name=f"learning/{term}",
        title=f"Term of the loss: {term}",
        unit="no unit",
        x="step",
        meaning="One of the terms that the loss is made of, before weighting.",
        nothing="No training step was taken yet.",
    )
