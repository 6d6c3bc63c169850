"""Jobs on GPU nodes for which Slurm lists no GPUs. The GPUs and their driver are stand-ins."""

import pytest

from tests.integration.test_cluster import RANK, WAVES, finish, submit
from tests.integration.test_cluster import site as site
from tests.support.gpu import nvml, with_stand_in
from tests.support.slurm_site import needs_slurm

pytestmark = [pytest.mark.release, pytest.mark.timeout(900), needs_slurm]


@pytest.mark.parametrize(
    ("setup", "of_ranks", "of_learners"),
    [("true", "0,1,2", "3"), ("export CUDA_VISIBLE_DEVICES=2", "2", "2")],
)
def test_a_site_without_gres_trains_on_its_gpus(site, setup, of_ranks, of_learners):
    site.environment = with_stand_in(site.environment) | nvml(site.folder)
    (site.cwd / "rank.py").write_text(RANK.replace("HIP", "CUDA"))
    (site.cwd / "waves.yaml").write_text("source: {contact: waves.sst}" + WAVES)
    options = ["--nodes", 2, "--no-check", "--simulation", "python rank.py", "--setup", setup]
    folder, _ = submit(site, "waves.yaml", *options, "--simulation-tasks", 2, "replay.batch_size=2")
    assert {device.split()[1] for device in finish(folder)["devices"]} == {of_learners}
    assert [file.read_text() for file in site.cwd.glob("rank-*")] == [of_ranks] * 2
    log = (folder / "job/job.log").read_text()
    assert ("same GPUs as the learners" in log) == (of_ranks == of_learners)
    assert "use the CPUs" not in log


@pytest.mark.parametrize("site", ["nvidia_gpu_env"], indirect=True)
def test_a_job_that_was_granted_no_gpus_says_so(site):
    site.environment |= nvml(site.folder)
    folder, _ = submit(site, "light.yaml", "--nodes", 2, "--cpus", 2, "--no-check")
    finish(folder)
    assert "cannot use the GPUs of n1, n2" in (folder / "job/job.log").read_text()
