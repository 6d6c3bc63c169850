"""The released functions that save and resume take a whole run."""

from pkgutil import resolve_name

from tests.support.runs import SMALL, run_in, with_numpy_learner
from workflow.driver.checkpoints import resume
from workflow.driver.run import Run


def test_a_run_resumes_with_the_released_functions(tmp_path, monkeypatch):
    text = with_numpy_learner(SMALL)
    whole = run_in(tmp_path, "limits.max_steps=8", inline=True, text=text, name="whole")
    first = run_in(tmp_path, "limits.max_steps=4", inline=True, text=text)
    saved = resume.find(first.folder)

    def train(run):
        resolve_name("workflow.resume:restore")(run, saved)
        run.checkpointer = resolve_name("workflow.keeper:Keeper")(run=run)
        run._scaler = first.run._scaler
        run._loop()
        resolve_name("workflow.resume:count_gap")(run=run)
        run.checkpointer.finish()

    monkeypatch.setattr(Run, "_train", train)
    Run(whole.run.plan, resume.prepare_folder(saved, None), inline=True, saved=saved).go()
    facts = resume.find(first.folder).facts
    assert (facts["step"], facts["weights_digest"]) == (8, whole.summary["weights_digest"])
