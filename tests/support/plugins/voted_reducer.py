"""A user's reducer for runs with voting, which receives one gradient per micro-batch."""

from learners.reducers.reducer import Reducer
from learners.reducers.voted import rule_tolerating
from workflow.data.arrays.digests import digest_of


class VotedReducer:
    by_column = True

    def __init__(self, *, rule, quorum):
        self._rule = rule
        self._reducer = Reducer(rule=rule, quorum=quorum)

    def reduce(self, step, gradients, voted, unverified=()):
        assert all(digest_of({"values": one.values}) == voted[one.learner] for one in gradients)
        rule = rule_tolerating(self._rule, gradients=len(gradients), max_byzantine=len(unverified))
        if rule is None:
            gradients = [one for one in gradients if one.learner not in unverified]
        return self._reducer.reduce(step, gradients, sorted(voted), rule=rule)

    def state(self):
        return self._reducer.state()

    def load_state(self, state):
        self._reducer.load_state(state)
