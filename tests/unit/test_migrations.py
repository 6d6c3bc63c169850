"""Stored data may have earlier names. A user's config gets an error with the present one."""

import io
import json
from dataclasses import dataclass
from pkgutil import resolve_name

import pytest
import yaml

import billow
from learners.reducers import Krum
from tests.support.runs import SMALL, small_config
from workflow.data import plugins
from workflow.data.saved_objects import _Unpickler
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError
from workflow.migrations import names
from workflow.migrations.metadata import current_header, current_metadata

OLD_KEYS = [(at, old, new) for at, keys in names.KEYS.items() for old, new in keys.items()]
OLD_PATHS = {
    "learners.choices:ByLoss": "learners.replay_policies:ByLoss",
    "learners.decoders:Template": "learners.components.decoders:Template",
    "learners.distances:Sliced": "learners.components.distances:Sliced",
    "learners.losses:RelativeError": "learners.components.losses:RelativeError",
    "workflow.assignments:Everyone": "workflow.ingest.assignments:Broadcast",
    "workflow.drill.hook:GradientHook": "workflow.commands.drill.hook:GradientHook",
    "workflow.ensemble.adaptive:Adaptive": "workflow.ingest.ensemble.adaptive:Adaptive",
    "workflow.loggers.wandb:WandB": "workflow.monitor.loggers.wandb:WandB",
    "workflow.protocols:Transform": "workflow.data.protocols:Transform",
    "workflow.types:Dropped": "workflow.data.types:Dropped",
    "workflow.averaging.choices:Ring": "workflow.averaging.strategies:Ring",
    "learners.surrogate:Surrogate": "learners.inference.surrogate:Surrogate",
    "learners.surrogate:load": "learners.inference.loading:load",
    "workflow.abilities.network_traits:NetworkTraits": (
        "workflow.data.abilities.network_traits:NetworkTraits"
    ),
    "workflow.abilities.ragged:Ragged": "workflow.data.abilities.ragged:Ragged",
    "learners.learner:Learner": "learners.learner:TorchLearner",
    "learners.peers.learner:PeerLearner": "learners.learner:TorchLearner",
}


def stored_config(folder, **sections):
    values = yaml.safe_load(SMALL)
    for name, section in sections.items():
        values[name] = values.get(name, {}) | section if isinstance(section, dict) else section
    (folder / "config.yaml").write_text(yaml.safe_dump(values))
    return billow.load_config(folder / "config.yaml")


@pytest.mark.parametrize(("section", "old", "new"), OLD_KEYS)
def test_an_old_key_is_refused_with_its_present_name(tmp_path, section, old, new):
    value = f"{{{old}: 1}}" if section else "{}"
    override = f"faults=[{value}]" if section == "faults" else f"{section or old}={value}"
    with pytest.raises(ConfigError, match=f"renamed to '{f'{section}.{new}'.lstrip('.')}'"):
        small_config(tmp_path, override)


def test_an_old_key_in_a_file_is_refused_with_its_line(tmp_path):
    with pytest.raises(ConfigError, match=r"line \d+: replay.rows: .* 'replay.batch_size'"):
        small_config(tmp_path, text=SMALL.replace("batch_size:", "rows:"))


@dataclass(frozen=True, kw_only=True)
class OwnKrum(Krum):
    pass


@pytest.mark.parametrize(
    ("spec", "new"),
    [
        ({"use": "learners.reducers:Krum", "liars": 1}, "max_byzantine"),
        ({"use": f"{__name__}:OwnKrum", "liars": 1}, "max_byzantine"),
        ({"use": "learners.optimizers:Adam", "lr": 1, "lr_rows": 8}, "lr_batch_size"),
        ({"use": "learners.distances:Sliced"}, "learners.components.distances:Sliced"),
    ],
)
def test_an_old_field_or_path_is_refused_with_its_present_name(spec, new):
    with pytest.raises(ConfigError, match=f"renamed to '{new}'"):
        plugins.build(spec, "here")


@pytest.mark.parametrize(("old", "new"), OLD_PATHS.items())
def test_stored_paths_lead_to_the_present_objects(old, new):
    assert current_header({"model": {"inner": [{"use": old}]}})["model"]["inner"] == [{"use": new}]
    module, name = old.split(":")
    assert _Unpickler(io.BytesIO(f"c{module}\n{name}\n.".encode())).load() is resolve_name(new)


def test_a_stored_config_is_migrated_even_without_its_run_folder(tmp_path):
    config = stored_config(
        tmp_path,
        transforms={"assignment": "workflow.assignments:Everyone", "silent_s": float("inf")},
        replay={"batches_per_sample": {"least": 1, "most": 2}, "keep": "learners.choices:Uniform"},
        learners={"count": 5, "use": "learners.peers.learner:PeerLearner"},
        reducer={
            "use": "learners.reducers.averager:Averager",
            "rule": {"use": "learners.reducers:Krum", "liars": 1},
        },
        faults=[{"node": "learner-1", "at_step": 2}],
        loggers=[{"use": "mine:Logger", "node": 1, "liars": 2}],
    )
    assert (config.transforms.timeout_s, config.replay.batches_per_sample.max) == (1e9, 2)
    assert (config.faults[0].actor, config.reducer.use) == ("learner-1", None)
    assert config.loggers == [{"use": "mine:Logger", "node": 1, "liars": 2}]
    built = plan(config)
    assert built.rule == Krum(max_byzantine=1)
    assert type(built.assignment).__name__ == "Broadcast"
    assert built.learner.__name__ == "TorchLearner"


@pytest.mark.parametrize(
    ("rules", "added", "recent"),
    [
        ({}, {"validation.own_scale": False, "validation.strided": True}, 10),
        ({"rules": 2}, {}, 10),
        ({"rules": 5}, {}, None),
    ],
)
def test_the_rules_of_a_checkpoint_become_explicit_settings(rules, added, recent):
    stored = {"format": 13, "kept": {"replay": {"now": None, "parts": 2}, **rules}}
    text = json.dumps(stored)
    current = current_metadata(stored, dict)
    assert current["kept"] == {"replay": {"recent": recent, "micro_batches": 2}, **added}
    assert json.dumps(stored) == text
    assert current_metadata(current | {"format": 14}, dict)["kept"] == current["kept"]
