"""Train models on a simulation while it runs.

    import billow

    run = billow.run("my.yaml", "learners.count=4")
    print(run.summary["loss_last"])

Names are imported on first use, so `import billow` loads neither PyTorch nor Ray.
"""

from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from billow._conflicts import check_conflicts

if TYPE_CHECKING:
    from billow._dataset import dataset
    from learners.context import LossContext
    from learners.inference.loading import load as load_model
    from learners.protocols import Model, Optimizer
    from learners.surrogate import Surrogate
    from workflow.abilities.network_traits import NetworkTraits
    from workflow.cli.python_calls import check, evaluate, export, resume, run
    from workflow.config.loader import Config, load_config
    from workflow.diagnosis.diagnoser import diagnose
    from workflow.errors import (
        BillowError,
        CheckpointError,
        ClusterLost,
        ConfigError,
        DataError,
        MachineLimit,
        QuorumError,
        RunFailed,
        StreamBroken,
        StreamError,
        StreamTimeout,
    )
    from workflow.monitor.run_data import load_run
    from workflow.plugin_protocols import (
        Assignment,
        Attack,
        Compression,
        Normaliser,
        Producer,
        Rule,
        Transform,
    )
    from workflow.streams.writers.arrays import Writer
    from workflow.types import (
        Batch,
        Box,
        Dropped,
        Frame,
        Gradient,
        Grid,
        Hosting,
        Key,
        Member,
        Sample,
        Series,
        Unit,
        Update,
    )

_EXPORTS = {
    "run": "workflow.cli.python_calls:run",
    "resume": "workflow.cli.python_calls:resume",
    "check": "workflow.cli.python_calls:check",
    "evaluate": "workflow.cli.python_calls:evaluate",
    "export": "workflow.cli.python_calls:export",
    "dataset": "billow._dataset:dataset",
    "Config": "workflow.config.loader:Config",
    "load_config": "workflow.config.loader:load_config",
    "diagnose": "workflow.diagnosis.diagnoser:diagnose",
    "load_run": "workflow.monitor.run_data:load_run",
    "Writer": "workflow.streams.writers.arrays:Writer",
    "Member": "workflow.types:Member",
    "Batch": "workflow.types:Batch",
    "Box": "workflow.types:Box",
    "Dropped": "workflow.types:Dropped",
    "Frame": "workflow.types:Frame",
    "Gradient": "workflow.types:Gradient",
    "Grid": "workflow.types:Grid",
    "Hosting": "workflow.types:Hosting",
    "Key": "workflow.types:Key",
    "Sample": "workflow.types:Sample",
    "Series": "workflow.types:Series",
    "Unit": "workflow.types:Unit",
    "Update": "workflow.types:Update",
    "Assignment": "workflow.plugin_protocols:Assignment",
    "Attack": "workflow.plugin_protocols:Attack",
    "Compression": "workflow.plugin_protocols:Compression",
    "Normaliser": "workflow.plugin_protocols:Normaliser",
    "Producer": "workflow.plugin_protocols:Producer",
    "Rule": "workflow.plugin_protocols:Rule",
    "Transform": "workflow.plugin_protocols:Transform",
    "LossContext": "learners.context:LossContext",
    "NetworkTraits": "workflow.abilities.network_traits:NetworkTraits",
    "Model": "learners.protocols:Model",
    "Optimizer": "learners.protocols:Optimizer",
    "Surrogate": "learners.surrogate:Surrogate",
    "BillowError": "workflow.errors:BillowError",
    "CheckpointError": "workflow.errors:CheckpointError",
    "ClusterLost": "workflow.errors:ClusterLost",
    "ConfigError": "workflow.errors:ConfigError",
    "DataError": "workflow.errors:DataError",
    "MachineLimit": "workflow.errors:MachineLimit",
    "QuorumError": "workflow.errors:QuorumError",
    "RunFailed": "workflow.errors:RunFailed",
    "StreamBroken": "workflow.errors:StreamBroken",
    "StreamError": "workflow.errors:StreamError",
    "StreamTimeout": "workflow.errors:StreamTimeout",
    "load_model": "learners.inference.loading:load",
}
__all__ = [
    "Assignment",
    "Attack",
    "Batch",
    "BillowError",
    "Box",
    "CheckpointError",
    "ClusterLost",
    "Compression",
    "Config",
    "ConfigError",
    "DataError",
    "Dropped",
    "Frame",
    "Gradient",
    "Grid",
    "Hosting",
    "Key",
    "LossContext",
    "MachineLimit",
    "Member",
    "Model",
    "NetworkTraits",
    "Normaliser",
    "Optimizer",
    "Producer",
    "QuorumError",
    "Rule",
    "RunFailed",
    "Sample",
    "Series",
    "StreamBroken",
    "StreamError",
    "StreamTimeout",
    "Surrogate",
    "Transform",
    "Unit",
    "Update",
    "Writer",
    "check",
    "dataset",
    "diagnose",
    "evaluate",
    "export",
    "load_config",
    "load_model",
    "load_run",
    "resume",
    "run",
]


def __getattr__(name: str) -> Any:
    if name == "__version__":
        from workflow.utils.install import version

        return version()
    if name not in _EXPORTS:
        raise AttributeError(f"module 'billow' has no attribute '{name}'")
    check_conflicts()
    from workflow.guest import as_guest

    with as_guest():  # libraries change their process when they are imported
        value = globals()[name] = resolve_name(_EXPORTS[name])
    return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
