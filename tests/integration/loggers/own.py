"""Loggers as a user would write them."""

import json
import os
import time
from pathlib import Path


class Lines:
    def __init__(self, path, trouble=""):
        self.path, self.trouble = Path(path), trouble

    def write(self, *values):
        with self.path.open("a") as file:
            print(json.dumps(values), file=file)

    def start(self, config, run_id):
        self.write("start", config["limits"]["max_steps"], run_id)

    def log(self, step, metrics):
        if self.trouble == "raise" and step == 2:
            self.trouble = ""
            raise OSError("the server is away")
        if self.trouble == "crash" and not self.path.with_name("go").exists():
            os._exit(9)
        while self.trouble == "slow" and not self.path.with_name("go").exists():
            time.sleep(0.05)
        self.write("log", step, metrics)

    def finish(self, summary):
        self.write("finish", summary["status"], summary["training_steps"])
