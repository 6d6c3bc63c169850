"""A service for the tests of helper processes. It imports little, so that it starts quickly."""

import os
import time

from workflow.errors import DataError
from workflow.system.process.service import Service


class Calculator(Service):
    def total(self, values):
        if not values.size:
            raise DataError("nothing to add")
        return int(values.sum())

    def wait_for_file(self, path):
        while not os.path.exists(path):
            time.sleep(0.01)
