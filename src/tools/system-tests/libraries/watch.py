"""Increments a counter with redis-py's WATCH loop on three nodes that are killed, paused and cut off.

    sudo /var/tmp/sloop-pip-tools/bin/python src/tools/system-tests/libraries/watch.py --sloop target/release/sloop

The test fails if two transactions commit the same number, or if the counter ends below the number of acknowledged
increments, or above that of the acknowledged and uncertain ones.
"""

import contextlib
import sys
import threading

import redis
from locks import main
from sessions import wait_until


class Workload:
    CLIENTS = 8

    def __init__(self):
        self.is_over = threading.Event()
        # The numbers that transactions have tried to write, by their outcome.
        self.acknowledged, self.conflicts, self.uncertain = [], [], []

    def run(self, node):
        with node.connect() as client:
            while not self.is_over.wait(0.005):
                with contextlib.suppress(redis.RedisError), client.pipeline() as pipeline:
                    self.increment(pipeline)

    def increment(self, pipeline):
        pipeline.watch("counter")
        number = int(pipeline.get("counter") or 0) + 1
        pipeline.multi()
        pipeline.set("counter", number)
        try:
            pipeline.execute()
        except redis.exceptions.ExecAbortError:
            pass
        except redis.RedisError as error:
            # redis-py also raises WatchError if it loses the connection.
            is_conflict = str(error) == "Watched variable changed."
            (self.conflicts if is_conflict else self.uncertain).append(number)
        else:
            self.acknowledged.append(number)

    def wait_for_progress(self):
        count = len(self.acknowledged) + 20
        wait_until("the counter rises", lambda: len(self.acknowledged) >= count)

    def check(self, cluster):
        with cluster.nodes[0].connect() as client:
            final = int(client.get("counter"))
        acknowledged = set(self.acknowledged)
        repeated = len(self.acknowledged) - len(acknowledged)
        unexplained = set(range(1, final + 1)) - acknowledged - set(self.uncertain)
        print(f"{len(acknowledged)} acknowledged, {len(self.uncertain)} uncertain, {len(self.conflicts)} conflicts")
        print(f"the counter is {final}: {repeated} numbers were committed twice, and {len(unexplained)} by nobody")
        return repeated == 0 and not unexplained and max(acknowledged) <= final


if __name__ == "__main__":
    sys.exit(main(Workload(), __doc__))
