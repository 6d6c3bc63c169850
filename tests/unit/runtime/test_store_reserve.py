"""The reserve follows what Ray has written, also if a node and a driver both renew it."""

import os
import tempfile

from workflow.runtime import store_reserve

MIB = 2**20


def test_two_monitors_keep_one_reserve(monkeypatch):
    monkeypatch.setattr(store_reserve, "RESERVE_BYTES", 8 * MIB)
    with tempfile.NamedTemporaryFile(dir="/dev/shm", prefix="plasma") as file:
        store = file.fileno()
        os.pwrite(store, b"trailer", 256 * MIB)
        reserves = [store_reserve.StoreReserve(os.getpid()) for _ in range(2)]
        for reserve in reserves:  # this process may have Ray's store open too
            reserve._file = store_reserve.Path(file.name)
        for first, last in (0, 2), (2, 6), (7, 9), (30, 40), (40, 44):  # with gaps, and beyond it
            os.pwrite(store, bytes((last - first) * MIB), first * MIB)
            for _ in range(2 * store_reserve.SCAN_EVERY):
                assert all(reserve.renew() for reserve in reserves)
            assert last + 7 <= os.fstat(store).st_blocks * 512 / MIB <= last + 12
