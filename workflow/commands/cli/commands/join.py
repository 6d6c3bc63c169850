"""`billow join`: compute some ranks of a producer on another host."""

from __future__ import annotations

import argparse
import os

from workflow.commands.cli.command_groups import AddCommand
from workflow.commands.cli.exit_codes import DONE
from workflow.errors import ConfigError

JOIN_EXAMPLES = """A producer with `hosts: 2` or more computes some of its ranks and waits for
other hosts to compute the rest. It prints the join command (under `billow run`, to
RUNFOLDER/logs/producer-1.log). By default it listens on 127.0.0.1 only;
`listen: 0.0.0.0:7001` accepts any host on the network that has the token.
The token is never transmitted, but the traffic is not encrypted.

examples:
  billow simulate my.yaml source.producer.hosts=2   # prints the join command, waits
  BILLOW_TOKEN=5b0c2f... billow join 127.0.0.1:40123   # in another terminal
on a cluster, with the same BILLOW_TOKEN set on both nodes:
  billow run my.yaml source.producer.hosts=2 source.producer.listen=0.0.0.0:7001
  billow join node1:7001 --wait 300
"""


def add_commands(add: AddCommand) -> None:
    """Add this module's commands to the parser."""
    join = add("join", _join, JOIN_EXAMPLES)
    join.add_argument("address", metavar="HOST:PORT", help="where the producer listens")
    join.add_argument(
        "--token", help="the run's token (default: $BILLOW_TOKEN, which is hidden from other users)"
    )
    join.add_argument(
        "--wait",
        type=float,
        default=60.0,
        metavar="S",
        help="seconds to wait for the producer (default: 60)",
    )


def _join(options: argparse.Namespace) -> int:
    token = options.token or os.environ.get("BILLOW_TOKEN", "")
    if not token:
        raise ConfigError(
            "No token was given. Set BILLOW_TOKEN to the one that the producer printed, or pass "
            "it with --token."
        )
    from producers.join import join

    join(
        options.address,
        token=token,
        wait_s=options.wait,
        progress=lambda text: print(f"billow join: {text}", flush=True),
    )
    return DONE
