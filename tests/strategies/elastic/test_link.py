"""Connections between replicas."""

import gc

import torch.distributed as dist
from support.elastic import MARKS
from support.waiting import HANG_SECONDS, HANG_TIMEOUT

from lightning_sgd.functional.distributed.traffic import Traffic
from lightning_sgd.strategies.elastic_local_sgd import lighthouse
from lightning_sgd.strategies.elastic_local_sgd.addresses import listen_on
from lightning_sgd.strategies.elastic_local_sgd.link import Link

pytestmark = MARKS


def test_a_peer_that_connects_after_a_failed_attempt_is_refused(job):
    """gloo would pass the connection to a freed object, and abort the healthy replica."""

    def run():
        gc.disable()
        lighthouse._pending.clear()  # those of the parent process
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        listener = listen_on("127.0.0.1")
        host, port = listener.getsockname()
        server = dist.TCPStore(host, port, is_master=True, master_listen_fd=listener.detach())
        server.set_timeout(HANG_TIMEOUT)
        store, link = dist.PrefixStore("group/0", server), Link(None, False, Traffic())

        class Partitioned(dist.Store):
            """Publishes the peer's address, and delivers the replica's only after that has given up."""

            def set(self, key, value):
                store.set(key, value)

            def get(self, key):
                return store.get(key)

            def wait(self, keys, *_):
                if not link.error:
                    link.connect("group", f"{host}:{port}", 0, 2, lambda: host, 0.5)
                    for attempt in list(lighthouse._pending):
                        attempt.exception(HANG_SECONDS)

        # Of each pair, the rank with the higher address connects to the other.
        options, partitioned = dist.ProcessGroupGloo._Options(), Partitioned()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.2")]
        options._timeout = HANG_TIMEOUT
        try:
            dist.ProcessGroupGloo(partitioned, 1, 2, options)
        except RuntimeError as error:
            return {"replica": link.error, "peer": str(error)}
        return {"replica": link.error, "peer": "connected"}

    result = job.start(run).result()
    assert result["replica"].startswith("no connection to")
    assert "Connection refused" in result["peer"]
