"""Track the newest checkpoint of a run that may still be training."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Sequence
from pathlib import Path

from workflow.data import plugins
from workflow.errors import CheckpointError, UntrustedCode
from workflow.state.checkpoint import list_checkpoints
from workflow.system.files import replacing

log = logging.getLogger(__name__)


class RunWeights:
    """Exports checkpoints to a private folder, because the run deletes its older ones.

    Attributes:
        file: The latest export.
        step: Its training step, or None before the first.
        packages: Those of its plug-ins. Another user's run may name only those in `trust`.
    """

    def __init__(self, run: Path, folder: Path, trust: Sequence[str] = ()) -> None:
        self._trust = trust
        self._run, self._seen = run, list[Path]()
        self.file = folder / "model.safetensors"
        self.step: int | None = None
        self.packages: set[str] = set()

    def update(self) -> bool:
        """Return whether there are new weights. An unreadable checkpoint leaves the old ones."""
        newest = list_checkpoints(self._run)[:1]
        if newest == self._seen:
            return False
        self._seen = newest
        from learners.inference.trust import guarding_run

        with guarding_run(self._run, self._trust):
            return self._export()

    def _export(self) -> bool:
        try:
            from learners.inference.checkpoint_contents import contents
            from learners.inference.model_file import serialise

            _, arrays, about = contents(self._run)
            with replacing(self.file) as new:
                new.write_bytes(serialise(arrays, about))
        except UntrustedCode:
            raise
        except (CheckpointError, OSError) as e:
            log.warning("Cannot load the newest weights: %s", e)
            return False
        self.step = about["step"]
        for use in re.findall(r'"use": "(.*?)"', json.dumps(about, ensure_ascii=False)):
            home = getattr(plugins.load(use, "infer"), "__module__", None)
            self.packages.update(re.split("[.:]", name)[0] for name in (use, str(home)))
        return True
