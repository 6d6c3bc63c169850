"""Titles, units, explanations and placeholder texts of the page."""

from __future__ import annotations

from workflow.monitor.page.charts import ChartInfo
from workflow.monitor.wording import explain_metric

ABOUT = (
    ChartInfo(
        name="learning/total", title="Loss", unit="", x="step",
        meaning="The training loss of each step and the loss on the validation samples, both on "
        "the scale of those samples. Ticks on the axis mark where the samples or the units "
        "changed; compare the validation loss only between two ticks.",
        nothing="No training step was taken yet.",
    ),
    ChartInfo(
        name="learning/over baseline", title="Error over the best baseline's", x="step",
        unit="below 1 is better", meaning="The model's validation error over that of the best "
        "trivial model, on the same samples. Unlike the loss, it stays comparable when the "
        "validation samples get harder.",
        nothing="No validation results yet.",
    ),
    ChartInfo(
        name="learning/learning rate", title="Learning rate", unit="", x="step",
        meaning="The optimizer's learning rate, after any schedule.",
        nothing="No training step was taken yet.",
    ),
    ChartInfo(
        name="rollout/error", title="Rollout error", unit="VRMSE", x="horizon",
        meaning="Error on validation samples when the model is fed its own output for this many "
        "steps. Persistence keeps predicting the last true state.",
        nothing="Not measured. It needs a model that predicts the next output.",
    ),
    ChartInfo(
        name="ensemble/members", title="Members", unit="simulations", counts=True,
        meaning="Number of ensemble members in each state. A failed member has no retries left.",
        nothing="No member has started yet.",
    ),
    ChartInfo(
        name="run/bottleneck", title="Shares of time", unit="% of the training time so far",
        meaning="Time for which the learners compute, and for which they wait for each of the "
        "other stages.",
        nothing="Fewer than two training steps were taken.",
    ),
    ChartInfo(
        name="run/memory", title="Memory", unit="MB",
        meaning="Resident memory on the driver's machine, by kind of process. 'Other' includes "
        "simulations and Ray's services if the run started them. Shared pages count in every "
        "process that uses them.",
        nothing="Not measured yet.",
    ),
    ChartInfo(
        name="forgetting/windows", title="Loss by window of simulation time", unit="",
        x="step",
        meaning="Each curve is the loss on validation samples from one window of the simulation, "
        "on that window's scale and labelled by iteration. A rising curve indicates forgetting.",
        nothing="Not measured yet. Set the interval with validation.evaluate_every.",
    ),
    ChartInfo(
        name="stream/rate", title="Speed", unit="outputs/s",
        meaning="Outputs simulated and received per second, averaged over the last ten.",
        nothing="Fewer than two outputs have arrived.",
    ),
    ChartInfo(
        name="stream/lag", title="Behind the simulation", unit="outputs", counts=True,
        meaning="Outputs that the simulation has finished and the run has not received yet.",
        nothing="Available only if the run started the simulation.",
    ),
    ChartInfo(
        name="stream/held_up", title="Simulation waiting", unit="% of the time",
        meaning="Fraction of time the simulation waits for slow readers, over the last ten "
        "outputs.",
        nothing="Available only if the run started the simulation.",
    ),
    ChartInfo(
        name="stream/queue", title="Queue", unit="outputs", counts=True,
        meaning="Outputs that wait in memory or on disk to be sent.",
        nothing="This stream uses only its engine's internal queue.",
    ),
    ChartInfo(
        name="replay/fill", title="Samples kept for replay", unit="samples", counts=True,
        meaning="The recent buffer holds the newest samples and the reservoir a subset of older "
        "ones. Both are summed over all shards.",
        nothing="No samples have arrived yet.",
    ),
    ChartInfo(
        name="replay/ages", title="Sample age", unit="samples", x="age",
        meaning="Age of the samples currently in replay, in simulation iterations.",
        nothing="No samples have arrived yet.",
    ),
    ChartInfo(
        name="replay/phases", title="Share of each phase", unit="% of samples",
        meaning="Replay samples from each quarter of the simulation so far. 25 % each is uniform "
        "coverage; a quarter whose share falls may be forgotten.",
        nothing="No samples have arrived yet.",
    ),
    ChartInfo(
        name="physics/energy", title="Field energy", unit="J/m\u00b3, logarithmic", x="iteration",
        log=True, meaning="Mean energy density of the electric and of the magnetic field. In an "
        "instability it grows exponentially, a straight line here, until it saturates.",
        nothing="No output has been previewed yet.",
    ),
    ChartInfo(
        name="physics/waves", title="Waves of B_z along x", unit="T, logarithmic", x="iteration",
        log=True, meaning="Amplitude of each Fourier mode, numbered by wavelengths in the domain. "
        "The fitted line shows the dominant mode's growth rate in its linear phase.",
        nothing="No output has been previewed yet.",
    ),
    ChartInfo(
        name="physics/density", title="Density", unit="", x="iteration",
        meaning="Density of the training species relative to its mean, in the latest previewed "
        "output. Zoom a chart with an iteration axis to see an earlier one.",
        nothing="No image yet.",
    ),
    ChartInfo(
        name="physics/field", title="B_z", unit="", x="iteration",
        meaning="The magnetic field along z. In 3D, the middle plane is shown.",
        nothing="No image yet.",
    ),
    ChartInfo(
        name="physics/truth", title="True phase space", unit="", x="step",
        meaning="The distribution of the particles' first two columns in the latest validation "
        "window.",
        nothing="No validation results yet.",
    ),
    ChartInfo(
        name="physics/model", title="Model's phase space", unit="", x="step",
        meaning="The model's particles for the same window, on the same axes and colour scale. "
        "Zoom a chart with a training step axis to see earlier results.",
        nothing="No validation results yet.",
    ),
    ChartInfo(
        name="physics/vortex_truth", title="Vortex score", unit="", x="step",
        meaning="(1 - |mean u_x| / rms u_x) / 2 of the validation samples, over space and "
        "simulation time. It is the counter-streaming fraction of two cold beams. Places without "
        "a sample are blank.",
        nothing="No validation results yet.",
    ),
    ChartInfo(
        name="physics/vortex_model", title="Model's vortex score", unit="", x="step",
        meaning="The score of one cloud that the model generates for each validation sample, on "
        "the same scale. An inversion sees only the spectrum.",
        nothing="No validation results yet.",
    ),
    ChartInfo(
        name="learners/gpu_use", title="GPU use", unit="% of the time",
        meaning="The share of about the last second in which each learner's GPU ran a kernel.",
        nothing="This needs a GPU, and the package nvidia-ml-py or amdsmi.",
    ),
    ChartInfo(
        name="learners/gpu_memory", title="GPU memory", unit="MB",
        meaning="What PyTorch has reserved on each learner's GPU.",
        nothing="No learner has a GPU.",
    ),
    ChartInfo(
        name="learners/members", title="Active learners", unit="",
        meaning="Each bar shows when a learner was active. A gap is a restart.",
        nothing="No learner has joined yet.",
    ),
    ChartInfo(
        name="learners/rate", title="Training speed", unit="steps/s",
        meaning="Training steps per second, over the last ten.",
        nothing="Fewer than two training steps have finished.",
    ),
    ChartInfo(
        name="learners/gradients", title="Computing gradients", unit="% of the time",
        meaning="Time for which each learner computes gradients, over the last ten steps. In the "
        "bottleneck, the learners' share also has their averaging, updates and validation.",
        nothing="No training step was taken yet.",
    ),
    ChartInfo(
        name="reducer/heard", title="Gradients per update", unit="gradients", x="step",
        counts=True,
        meaning="Gradients received and missing in each step. With voting, this counts "
        "micro-batches instead of learners.",
        nothing="No update yet.",
    ),
    ChartInfo(
        name="reducer/norms", title="Gradient norms", unit="L2 norm", x="step",
        meaning="Norm of each learner's gradient and of the aggregated update. An outlier "
        "suggests a faulty or Byzantine learner.",
        nothing="No update yet.",
    ),
    ChartInfo(
        name="reducer/angles", title="Angle to the update", unit="degrees", x="step",
        meaning="Angle between each learner's gradient and the update: 0 is aligned, 90 is "
        "orthogonal, above 90 is opposed.",
        nothing="No update yet, or aggregation is sharded and no reducer sees complete gradients.",
    ),
    ChartInfo(
        name="events/times", title="Event timeline", unit="",
        meaning="One mark per event, on the same time axis as the other charts.",
        nothing="No events yet.",
    ),
)  # fmt: skip

MEANINGS = {  # label of `LiveView.rows` -> (panel, tooltip)
    "state": ("run", "From the run's summary, or its heartbeat and process where it has none."),
    "stream": ("stream", "Running, stalled, ended by the simulation, or the producer was lost."),
    "frames": ("stream", "A frame is the data of one box in one output."),
    "outputs": ("stream", "What the simulation has written, and how much of it has arrived."),
    "data": ("stream", "Bytes available in the stream, read from it, and kept as samples."),
    "plasma": ("physics", "Diagnostics of the outputs previewed by a transform actor."),
    "samples": ("replay", "Training examples made from the outputs."),
    "training": ("learners", "An update is skipped when too few gradients arrive in time."),
    "loss": ("scores", "Mean over the learners at the first and latest step."),
    "validation loss": ("scores", "The earliest known and the latest validation loss."),
    "baselines": (
        "scores",
        "Validation metrics beside those of trivial models. Lower is better.",
    ),
    "rollouts": ("scores", "The model is fed its own output, from held-out states."),
    "cost": ("scores", "Wall time. The simulation's waits for the run are left out."),
    "remedy": ("scores", "The change that is most likely to improve the model."),
    "ensemble": ("ensemble", "Simulations that feed this run."),
    "forgetting": ("forgetting", "Negative backward transfer indicates forgetting."),
    "learners": ("learners", "Learners that are currently active."),
    "suspects": (
        "reducer",
        "Learners that opposed nearly every update or were excluded by voting.",
    ),
    "weights": ("learners", "Honest learners hold the same weights, bit for bit."),
    "bottleneck": ("run", "The stage that limits the run, and how the training time was spent."),
    "simulation": ("run", "Whether the simulation has had to wait for this run."),
    "checkpoint": ("run", "`billow run --resume` continues from this checkpoint."),
    "best checkpoint": ("scores", "`billow evaluate` and `billow export` use these weights."),
    "remaining": ("run", "Extrapolated from the speed of the last two minutes."),
    "summary": ("run", "The first loss is measured with the untrained weights."),
    "divergence": ("run", "The final validation loss is non-finite, or over 100 times the first."),
}

FAULTS = {"lost", "torn", "broken", "inject", "skipped", "late", "refused", "failed"}
VERDICTS = {"excluded", "doubted"}
KINDS = {
    "join": "joined", "restart": "restarts", "resume": "resumes", "written": "checkpoints",
}  # fmt: skip


def event_lane(event: str) -> str:
    """Return an event's lane in the timeline."""
    area, _, verb = event.rpartition("/")
    if verb in FAULTS:
        return "faults"
    if verb in VERDICTS:
        return "verdicts"
    return KINDS.get(verb, "run" if area == "run" else "stream")


def baseline_chart_info(metric: str) -> ChartInfo:
    """Describe the chart that compares a validation metric with its baselines."""
    return ChartInfo(
        name=f"learning/baselines {metric}",
        title=f"Validation {metric}",
        unit="lower is better",
        definition=explain_metric(metric),
        x="step",
        meaning="A useful model is below every baseline. The floor is the value that sampling "
        "noise alone would give.",
        nothing="No validation results yet.",
    )


def new_outputs_chart_info(metric: str) -> ChartInfo:
    """Describe the chart of the scores on outputs before they are trained on."""
    return ChartInfo(
        name="learning/new outputs",
        title=f"New outputs: {metric}",
        unit="lower is better",
        definition=explain_metric(metric),
        x="iteration",
        meaning="Each output is scored before the model trains on it, so this is the error to "
        "expect in the future. Held-out outputs lie between trained ones, and may be easier.",
        nothing="No output has been scored yet.",
    )


def loss_chart_info(term: str) -> ChartInfo:
    """Describe the chart of one loss term. The total's chart is in `ABOUT`."""
    return ChartInfo(
        name=f"learning/{term}",
        title=f"Term of the loss: {term}",
        unit="",
        x="step",
        meaning="One term of the loss, before weighting.",
        nothing="No training step was taken yet.",
    )
