"""A page for tests: its server in a thread."""

import threading
from contextlib import contextmanager

from workflow.page.server import PageServer, listen


@contextmanager
def page(folder, *, host="127.0.0.1", others=()):
    """The address of a server for this folder."""
    listening, token, url = listen(host)
    with PageServer(listening, folder, token=token, others=others) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield url
        finally:
            server.shutdown()
