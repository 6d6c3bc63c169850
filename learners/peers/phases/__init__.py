"""The phases of a step of the direct all-reduce; see `learners.peers.direct`."""
