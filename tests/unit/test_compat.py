"""Module paths and names of earlier releases resolve to the current objects."""

import inspect
import json
import os
import pickle
import re
import subprocess
import sys
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType, SimpleNamespace

import pytest
import yaml

import billow
from learners.optimizers import Adam
from tests.support.runs import small_config
from workflow import aliases, plugins
from workflow.aliases.keywords import accept_old_keywords, batch_size_method
from workflow.aliases.saved_config import read_saved
from workflow.config.loader import dump_config
from workflow.driver.checkpoints import resume
from workflow.driver.planning.plan import plan
from workflow.errors import ConfigError
from workflow.training.validation.validator import Validator

pytestmark = pytest.mark.no_forks

ROOT = Path(__file__).parents[2]


def python(*arguments):
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_module_aliases_point_to_files_and_hide_none():
    for old in aliases.MODULES:
        new = ROOT / aliases.canonical(old).replace(".", "/")
        assert new.with_suffix(".py").is_file() or (new / "__init__.py").is_file(), old
        assert not (ROOT / f"{old.replace('.', '/')}.py").exists(), old


@pytest.mark.medium
def test_every_old_name_is_the_current_object():
    # In a subprocess, because openPMD-api brings its own copy of the ADIOS2 library.
    python(
        "-c",
        "from pkgutil import resolve_name\n"
        "from workflow.aliases import NAMES, canonical\n"
        "for old in NAMES: assert resolve_name(old) is resolve_name(canonical(old)), old",
    )


def test_old_and_new_paths_share_one_module():
    module = import_module("workflow.exam")
    assert module is import_module("workflow.training.validation.validator")
    assert module.__spec__.name == "workflow.training.validation.validator"
    assert not hasattr(module, "Missing")


@pytest.mark.parametrize("module", ["workflow.exam", "workflow.training.validation"])
def test_old_names_work_in_configs_and_pickles(module):
    assert plugins.load(f"{module}:Exam", "test") is Validator
    assert pickle.loads(f"c{module}\nExam\n.".encode()) is Validator


@pytest.mark.medium
@pytest.mark.parametrize(
    "code",
    [
        "import workflow; workflow.journal.read_journal",
        "import workflow.graph; workflow.graph.InlineHost",
        "from producers import layout",
        "from learners.liars import Liar",
        "from workflow.streams import Pressure, goodbye",
        "from workflow.training import Training",
        "from workflow.finish import ANSWER_S",
        "from workflow.cli import main",
        "import sys; from workflow.config import template; assert 'yaml' not in sys.modules",
    ],
)
def test_imports_in_a_fresh_interpreter(code):
    python("-c", code)


@pytest.mark.medium
@pytest.mark.parametrize("module", ["workflow.cli", "workflow.produce", "benchmarks.triad"])
def test_old_modules_run_as_scripts(module):
    assert "usage:" in python("-m", module, "--help")


def test_a_package_that_replaced_a_module_suggests_its_names():
    assert resolve_name("workflow.config:Config") is resolve_name("workflow.config.loader:Config")
    with pytest.raises(ConfigError, match="Did you mean 'read_config'"):
        plugins.load("workflow.config:read_confg", "test")


def test_only_known_use_paths_are_canonicalised():
    old, new = "learners.choices:ByLoss", "learners.replay_policies:ByLoss"
    given = {"use": "mine:Exam", "label": old, "inner": [{"use": old}]}
    assert aliases.canonical_specs(given) == {**given, "inner": [{"use": new}]}


@pytest.mark.parametrize(
    ("saved_as", "resumed_as"), [("choices", "replay_policies"), ("replay_policies", "choices")]
)
def test_resume_accepts_either_spelling(tmp_path, saved_as, resumed_as):
    def planned(use):
        return plan(small_config(tmp_path, f"replay.keep={{use: 'learners.{use}'}}"))

    settings = json.loads(json.dumps(resume.fixed_settings(planned(f"{saved_as}:Uniform"))))
    settings["replay"]["keep"] = {"use": f"learners.{saved_as}:Uniform"}
    saved = SimpleNamespace(facts={"step": 1, "kept": settings}, path=tmp_path, home=tmp_path)
    resume.check_compatible(planned(f"{resumed_as}:Uniform"), saved)
    with pytest.raises(ConfigError, match=r"replay\.keep\.use"):
        resume.check_compatible(planned(f"{resumed_as}:Everyone"), saved)


@pytest.fixture
def renamed_module():
    module = ModuleType("renamed")

    @dataclass(frozen=True)
    class Rule:
        max_byzantine: int = 1

        def tolerates(self, gradients):
            return gradients > 2 * self.max_byzantine

    module.Rule = Rule
    module.ratio = lambda gradients, *, max_byzantine: max_byzantine / gradients
    accept_old_keywords(module, "Rule.tolerates", {"offers": "gradients"})
    accept_old_keywords(module, "Rule", {"liars": "max_byzantine", "bears": "tolerates"})
    accept_old_keywords(module, "ratio", {"offers": "gradients", "liars": "max_byzantine"})
    return module


def test_old_keywords_and_attributes_reach_the_new_ones(renamed_module):
    rule = renamed_module.Rule(liars=2)
    assert rule == renamed_module.Rule(2)
    assert (rule.liars, rule.bears(offers=4), rule.tolerates(5)) == (2, False, True)
    assert replace(rule, liars=3).max_byzantine == 3
    assert renamed_module.ratio(offers=4, liars=1) == renamed_module.ratio(4, max_byzantine=1)
    assert [*inspect.signature(renamed_module.Rule).parameters] == ["max_byzantine", "liars"]


def test_a_plug_in_takes_one_spelling_of_a_key(renamed_module):
    assert plugins.construct(renamed_module.Rule, {"liars": "2"}, "rule").max_byzantine == 2
    with pytest.raises(ConfigError, match="rule: 'liars' and 'max_byzantine' are two spellings"):
        plugins.construct(renamed_module.Rule, {"liars": 2, "max_byzantine": 3}, "rule")


@pytest.mark.parametrize("name", ["bears", "tolerates"])
def test_a_subclass_overrides_a_method_under_either_name(renamed_module, name):
    def opposite(self, gradients):
        return not getattr(super(subclass, self), name)(gradients)

    subclass = type("Opposite", (renamed_module.Rule,), {name: opposite})
    assert subclass(liars=1).bears(2)
    assert subclass(liars=1).tolerates(2)


def test_a_dataclass_derived_from_batch_takes_the_old_keyword():
    @dataclass(frozen=True, kw_only=True)
    class Weighted(billow.Batch):
        weight: float

    keys = (billow.Key("main", 3, 0),)
    batch = Weighted(step=0, part=0, arrays={}, rows=keys, from_now=1, seed=0, weight=2.0)
    assert (batch.sample_keys, batch.rows, batch.weight) == (keys, keys, 2.0)


def test_old_config_keys_work_in_python_and_are_not_written(tmp_path):
    config = small_config(tmp_path, "replay.rows=3", "held_out.keep=99")
    assert (config.replay.rows, config.held_out.keep) == (3, 99)
    assert type(config.replay)(rows=3).batch_size == 3
    assert config.replay.model_copy(update={"rows": 5}).batch_size == 5
    saved = yaml.safe_load(dump_config(config))
    assert (saved["replay"]["batch_size"], saved["validation"]["max_samples"]) == (3, 99)
    assert "rows" not in saved["replay"]


@pytest.mark.parametrize("text", ["held_out: {keep: 9}", "validation: {max_samples: 9}"])
def test_the_config_of_a_run_folder_has_both_spellings(text):
    config = read_saved(yaml.safe_load(text))
    assert config["held_out"]["keep"] == config["validation"].get("max_samples") == 9
    assert "held_out" in config
    assert yaml.safe_load(yaml.safe_dump(config)) == {"validation": {"max_samples": 9}}
    assert pickle.loads(pickle.dumps(config))["held_out"].get("keep") == 9


def test_an_optimizer_may_scale_itself_under_the_old_name():
    class Subclass(Adam):
        def for_rows(self, rows):
            return super().for_rows(4 * rows)

    class Wrapper:
        def for_rows(self, rows):
            return rows

        def __getattr__(self, name):
            return getattr(Adam(lr=0.1), name)

    assert batch_size_method(Subclass(lr=0.1, lr_rows=4))(4).lr == pytest.approx(0.2)
    assert batch_size_method(Wrapper())(7) == 7


def test_the_facts_of_a_process_are_a_dict_under_their_old_name():
    assert resolve_name("workflow.graph:process_facts")()["pid"] == os.getpid()


@pytest.mark.parametrize(
    ("first", "second"), [("liars", "max_byzantine"), ("max_byzantine", "liars")]
)
def test_an_override_replaces_either_spelling_of_a_field(tmp_path, first, second):
    rule = f"reducer.rule={{use: 'learners.reducers:Krum', {first}: 2}}"
    config = small_config(tmp_path, rule, f"reducer.rule.{second}=1")
    saved = yaml.safe_load(dump_config(config))["reducer"]["rule"]
    assert (saved["max_byzantine"], len(saved)) == (1, 2)


def test_old_terms_are_in_no_identifier_outside_the_compatibility_package():
    old_terms = {"exam", "team", "keeper", "told", "hear", "say", "liar", "liars", "receipt"}
    found = set()
    for package in ("billow", "workflow", "producers", "transforms", "learners"):
        for file in (ROOT / package).rglob("*.py"):
            code = re.sub(r'(?s)""".*?"""|"[^"\n]*"|#[^\n]*', "", file.read_text(encoding="utf-8"))
            words = {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+", code)}
            if not {"aliases", "compat"} & {*file.parts}:
                found |= {f"{file.relative_to(ROOT)}: {word}" for word in words & old_terms}
    in_each_step = {"learners/replay.py: told", "workflow/runtime/executor.py: receipt"}
    assert found == in_each_step  # where no adapter may run
