"""Draw a combination of features from a seed, and write its config and data."""

import random
from dataclasses import dataclass, replace

import billow
from tests.combinations import user_code

USER = user_code.__name__
CHECKPOINT_EVERY = 7
SCHEDULES = {
    "CosineAnnealingLR": {"T_max": "auto"},
    "OneCycleLR": {"total_steps": "auto", "max_lr": 0.03},
}
THRESHOLD = {"use": "learners.reducers.compression:HardThreshold", "density": 0.3}
REDUCERS = {
    "mean": {},
    "median": {"rule": "median"},
    "votes": {"redundancy": 3},
    "compression": {"compression": THRESHOLD},
}


@dataclass(frozen=True, kw_only=True)
class Features:
    seed: int
    source: str
    kind: str
    ema: float | None
    keep_best: bool
    schedule: str | None
    limits_memory: bool
    rule: str
    learners: int
    by_loss: bool
    fixed_validation: bool
    steps_after_end: int
    limits_steps: bool
    double: bool
    stop_fraction: float  # of the steps, after which a signal stops the run
    # Only for grids and meshes:
    unroll: int = 1
    history: int = 0
    parameters: tuple[str, ...] = ()  # that are appended to the input
    given: bool = False
    invalid: bool = False
    autocast: bool = False
    noise: bool = False
    predict_change: bool = False
    dropout: bool = False
    patch: str | None = None  # where a grid is cut into patches
    large: bool = False
    own_mesh: bool = False


def draw(seed):
    rng = random.Random(seed)

    def pick(*options):
        return rng.choice(options)

    def maybe(probability):
        return rng.random() < probability

    features = Features(
        seed=seed,
        source=pick("generator", "ensemble", "ensemble", "file", "file members"),
        kind=pick("grid", "grid", "grid", "mesh", "mesh", "particles"),
        ema=pick(None, 0.9),
        keep_best=maybe(0.35),
        schedule=pick(None, None, *SCHEDULES),
        limits_memory=maybe(0.25),
        rule=pick("mean", "mean", "mean", "compression", "median", "votes"),
        learners=pick(1, 2, 3),
        by_loss=maybe(0.15),
        fixed_validation=maybe(0.2),
        steps_after_end=pick(0, 3),
        limits_steps=maybe(0.25),
        double=maybe(0.3),
        stop_fraction=rng.uniform(0.1, 0.6),
    )
    if features.rule in ("median", "votes"):
        features = replace(features, learners=3)
    if features.kind == "particles":
        return features
    features = replace(
        features,
        unroll=pick(1, 1, 2, 3),
        history=pick(1, 1, 2),
        parameters=pick((), ("speed",), ("speed", "time")),
        given=maybe(0.3),
        invalid=maybe(0.3),
        autocast=maybe(0.2),
        noise=maybe(0.25),
        predict_change=maybe(0.2),
        dropout=maybe(0.2),
    )
    if features.kind == "mesh":
        features = replace(features, own_mesh=maybe(0.5))
    else:
        features = replace(features, patch=pick(None, None, "chain", "augment"), large=maybe(0.15))
    return without_refused_pairs(features)


def without_refused_pairs(features):
    """Turn off one feature of each pair that Billow does not support."""
    if features.own_mesh and features.source in ("ensemble", "file members"):
        features = replace(features, limits_memory=False)  # such meshes cannot spill
    if features.rule == "compression":
        features = replace(features, predict_change=False)  # it has a buffer that changes
    return features


def simulation_arguments(features, outputs):
    names = ("kind", "invalid", "large", "double", "own_mesh")
    return {"outputs": outputs} | {name: getattr(features, name) for name in names}


def write(path, features, *, seed, outputs, speed=0.5):
    """Write a simulation to a file, and return its outputs."""
    made = list(user_code.simulate(seed, speed=speed, **simulation_arguments(features, outputs)))
    with billow.Writer(path, parameters={"speed": speed}) as writer:
        for step, output in enumerate(made):
            fields = {name: array for name, array in output.items() if name != "particles"}
            writer.write(step, fields, particles=output.get("particles"))
    return made


def source_of(features, folder):
    producer = {"use": f"{USER}:simulate"}
    per_member = 4 + features.history + features.unroll
    if features.source == "generator":
        return {"producer": producer | {"speed": 0.5} | simulation_arguments(features, 22)}
    if features.source == "ensemble":
        speeds = {"speed": {"min": 0.2, "max": 0.8}}
        return {
            "producer": producer | simulation_arguments(features, per_member),
            "ensemble": {"members": 4, "concurrency": 2, "parameters": speeds},
        }
    if features.source == "file":
        write(folder / "data.bp5", features, seed=1, outputs=22)
        return {"contact": str(folder / "data.bp5")}
    files = [str(folder / f"member-{i}.bp5") for i in range(4)]
    for i, file in enumerate(files):
        write(file, features, seed=i, outputs=per_member, speed=0.2 + 0.2 * i)
    return {"ensemble": {"files": files}}


def particle_task():
    """Return the config's transforms and model."""
    transforms = {
        "chain": [
            {"use": "transforms.subsample:Subsample", "particles": 32},
            {"use": "transforms.phase_space:PhaseSpace", "change": "never"},
        ],
        "normaliser": {"use": "transforms.normalise:RunningNormaliser"},
    }
    sizes = {"points": 32, "features": 3, "encoder": [8], "decoder": [8], "components": 2}
    return transforms, {"use": "learners.mixture:CloudMixture", **sizes}


def field_task(features):
    """Return the config's transforms and model."""
    is_mesh = features.kind == "mesh"
    prefix = "mesh/" if is_mesh else ""
    chain = [{"use": "transforms.graph:Graph"}] if is_mesh else []
    chain.append(
        {
            "use": "transforms.fields:NextStep",
            "records": [f"{prefix}u", f"{prefix}v"],
            "given": [f"{prefix}k"] if features.given else [],
            "history": features.history,
            "unroll": features.unroll,
        }
    )
    if features.parameters:
        chain.append(
            {
                "use": "transforms.fields:Parameters",
                "names": ["speed"],
                "time": "time" in features.parameters,
                "append_to": "input",
            }
        )
    chain += patches(features, "chain")
    channels = 2 * features.history + features.given + len(features.parameters)
    network = {"use": f"{USER}:Network", "channels": channels, "dropout": 0.1 * features.dropout}
    model = {
        "use": "learners.supervised:Supervised",
        "inputs": ["input", "positions", "edges"] if is_mesh else ["input"],
        "network": network,
        "noise": 0.01 * features.noise,
        "predict_change": features.predict_change,
        "autocast": "bfloat16" if features.autocast else None,
    }
    return {"chain": chain}, model


def patches(features, place):
    return [{"use": "transforms.fields:Patch", "size": 6}] if features.patch == place else []


def config_of(features, folder):
    """Return the config of a combination, and write the files that it reads to a folder."""
    transforms, model = particle_task() if features.kind == "particles" else field_task(features)
    replay = {
        "batch_size": 2,
        "recent": 3,
        "reservoir": 6,
        "batches_per_sample": features.learners,
        "augment": patches(features, "augment"),
    }
    if features.limits_memory:
        replay["memory_mb"] = 1.0 if features.large else 0.004
    if features.by_loss:
        replay["draw"] = "ByLoss"
    learners = {
        "count": features.learners,
        "model": model,
        "optimizer": {"use": f"{USER}:StoppingAdam", "lr": 0.02},
        "ema": features.ema,
        "checkpoint_every": CHECKPOINT_EVERY,
        "keep_checkpoints": 9,
    }
    if name := features.schedule:
        learners["schedule"] = {"use": f"torch.optim.lr_scheduler:{name}", **SCHEDULES[name]}
    validation = {"keep_best": features.keep_best, "evaluate_every": CHECKPOINT_EVERY}
    if features.fixed_validation:
        write(folder / "validation.bp5", features, seed=77, outputs=8)
        validation["data"] = [str(folder / "validation.bp5")]
    return {
        "seed": features.seed,
        "source": source_of(features, folder),
        "transforms": transforms,
        "replay": replay,
        "learners": learners,
        "validation": validation,
        "reducer": REDUCERS[features.rule],
        "limits": {
            "steps_after_end": features.steps_after_end,
            "max_steps": 11 if features.limits_steps else None,
        },
    }
