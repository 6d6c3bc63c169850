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
    from learners.inference.surrogate import Surrogate
    from learners.protocols import Model, Optimizer
    from workflow.commands.cli.python_calls import check, evaluate, export, resume, run
    from workflow.config.loader import Config, load_config
    from workflow.data.abilities.network_traits import NetworkTraits
    from workflow.data.protocols import (
        Assignment,
        Attack,
        Compression,
        Normaliser,
        Producer,
        Rule,
        Transform,
    )
    from workflow.data.types import (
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
    from workflow.monitor.diagnosis.diagnoser import diagnose
    from workflow.monitor.run_data import load_run
    from workflow.streams.writers.arrays import Writer

_EXPORTS = {
    "run": "workflow.commands.cli.python_calls:run",
    "resume": "workflow.commands.cli.python_calls:resume",
    "check": "workflow.commands.cli.python_calls:check",
    "evaluate": "workflow.commands.cli.python_calls:evaluate",
    "export": "workflow.commands.cli.python_calls:export",
    "dataset": "billow._dataset:dataset",
    "Config": "workflow.config.loader:Config",
    "load_config": "workflow.config.loader:load_config",
    "diagnose": "workflow.monitor.diagnosis.diagnoser:diagnose",
    "load_run": "workflow.monitor.run_data:load_run",
    "Writer": "workflow.streams.writers.arrays:Writer",
    "Member": "workflow.data.types:Member",
    "Batch": "workflow.data.types:Batch",
    "Box": "workflow.data.types:Box",
    "Dropped": "workflow.data.types:Dropped",
    "Frame": "workflow.data.types:Frame",
    "Gradient": "workflow.data.types:Gradient",
    "Grid": "workflow.data.types:Grid",
    "Hosting": "workflow.data.types:Hosting",
    "Key": "workflow.data.types:Key",
    "Sample": "workflow.data.types:Sample",
    "Series": "workflow.data.types:Series",
    "Unit": "workflow.data.types:Unit",
    "Update": "workflow.data.types:Update",
    "Assignment": "workflow.data.protocols:Assignment",
    "Attack": "workflow.data.protocols:Attack",
    "Compression": "workflow.data.protocols:Compression",
    "Normaliser": "workflow.data.protocols:Normaliser",
    "Producer": "workflow.data.protocols:Producer",
    "Rule": "workflow.data.protocols:Rule",
    "Transform": "workflow.data.protocols:Transform",
    "LossContext": "learners.context:LossContext",
    "NetworkTraits": "workflow.data.abilities.network_traits:NetworkTraits",
    "Model": "learners.protocols:Model",
    "Optimizer": "learners.protocols:Optimizer",
    "Surrogate": "learners.inference.surrogate:Surrogate",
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
        from workflow.system.install import version

        return version()
    if name not in _EXPORTS:
        raise AttributeError(f"module 'billow' has no attribute '{name}'")
    check_conflicts()
    from workflow.system.guest import as_guest

    with as_guest():  # libraries change their process when they are imported
        value = globals()[name] = resolve_name(_EXPORTS[name])
    return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
