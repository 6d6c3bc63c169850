"""Average with hivemind on a 2 x 2 grid, and kill one of the four peers in the middle of a round.

    P/bin/python benchmarks/peers/hivemind_rounds.py VALUES ROUNDS

Runs ROUNDS rounds before the kill and ROUNDS from it onwards. All peers start a round together and
average in pairs, so two rounds give the global mean. An unmatched peer times out after 8 s. Prints
a JSON line. hivemind leaves sockets in /tmp.
"""

import contextlib
import json
import multiprocessing
import os
import signal
import statistics
import sys
import time
from importlib import metadata
from multiprocessing.connection import Connection
from typing import Any

import torch
from hivemind import DHT
from hivemind.averaging import DecentralizedAverager

COUNT = 4
KILLED = 3
GIVES_UP_S = 8.0
HANGS_S = 60.0


def peer(index: int, known: list[str], values: int, parent: Connection) -> None:
    """Take part in a round whenever told to, and answer how long it took and whether it failed."""
    os.setsid()  # a peer is several processes, which are killed together
    torch.set_num_threads(1)
    dht = DHT(initial_peers=known, start=True, host_maddrs=["/ip4/127.0.0.1/tcp/0"])
    averager = DecentralizedAverager(
        [torch.full((values,), float(index))],
        dht,
        start=True,
        prefix="mean",
        target_group_size=2,
        min_group_size=2,
        initial_group_bits=str(index // 2),
        min_matchmaking_time=0.5,
        request_timeout=0.3,
        next_chunk_timeout=1.0,
        allreduce_timeout=GIVES_UP_S,
    )
    parent.send([str(address) for address in dht.get_visible_maddrs()])
    while parent.recv():
        began = time.perf_counter()
        try:
            failed = averager.step(timeout=GIVES_UP_S) is None
        except Exception as e:
            print(f"peer {index}: {e!r}", file=sys.stderr)
            failed = True
        parent.send((time.perf_counter() - began, failed))
    averager.shutdown()
    dht.shutdown()


def answer(pipe: Connection) -> Any:
    if not pipe.poll(HANGS_S):
        raise TimeoutError(f"A peer has not answered for {HANGS_S:.0f} s.")
    return pipe.recv()


def tell(pipes: list[Connection], go_on: bool) -> None:
    for pipe in pipes:
        pipe.send(go_on)


def main() -> None:
    values, rounds = map(int, sys.argv[1:])
    peers: list[multiprocessing.Process] = []
    pipes: list[Connection] = []
    known: list[str] = []
    try:
        for index in range(COUNT):
            ours, its = multiprocessing.Pipe()
            peers.append(multiprocessing.Process(target=peer, args=(index, known, values, its)))
            peers[-1].start()
            pipes.append(ours)
            known = known + answer(ours)
        clean, struck = [], []
        for _ in range(rounds):
            tell(pipes, True)
            clean += [answer(pipe) for pipe in pipes]
        usual_s = statistics.median(took_s for took_s, _ in clean)
        for i in range(rounds):
            tell(pipes, True)
            if i == 0:
                time.sleep(usual_s / 2)
                os.killpg(peers[KILLED].pid, signal.SIGKILL)
                del pipes[KILLED]
            struck += [answer(pipe) for pipe in pipes]
        tell(pipes, False)
        for one in peers:
            one.join(HANGS_S)
    finally:
        for one in peers:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(one.pid, signal.SIGKILL)
    found = {
        "version": metadata.version("hivemind"),
        "clean_s": usual_s,
        "slowest_s": max(took_s for took_s, _ in struck),
        "lost": sum(failed for _, failed in struck),
        "of": len(struck),
    }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
