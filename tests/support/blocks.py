"""Let inline runs plan their blocks as those on Ray do."""

from workflow.training.planners.data_parallel import DataParallelPlanner


def use_long_blocks(monkeypatch):
    """Let inline runs warm up, and take blocks as long as those on Ray."""
    init = DataParallelPlanner.__init__

    def with_long_blocks(self, *arguments, **options):
        init(self, *arguments, **options | {"inline": False})

    monkeypatch.setattr(DataParallelPlanner, "__init__", with_long_blocks)
    monkeypatch.setattr(DataParallelPlanner, "block_s", 1e6)  # whatever the machine's speed
    monkeypatch.setattr(DataParallelPlanner, "can_queue", lambda self: False)  # calls run at once
