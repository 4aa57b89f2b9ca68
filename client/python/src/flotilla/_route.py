"""What a client knows about one region."""

import time
from dataclasses import dataclass

from .proto import kv_pb2 as pb
from .records import Range


@dataclass
class Route:
    """A region as last heard of. `store` is the one to ask next."""

    keys: Range
    region: pb.Region
    store: int
    # The basis for stamps (see _write.py), and when the region has told it.
    revision: int = 0
    fences: int | None = None
    heard: float = float("-inf")

    @property
    def is_wide(self) -> bool:
        """Whether the region has so many replicas that a second one may be sick."""
        return len(self.region.replicas) > 3

    def learn_basis(self, request: pb.Request, response: pb.Response) -> None:
        if response.HasField("fences"):
            self.fences = response.fences
        tells_basis = response.HasField("fences") or request.HasField("settle")
        if tells_basis and not response.HasField("error"):
            self.revision, self.heard = response.revision, time.monotonic()

    def pass_over(self, store: int) -> None:
        """Turns to the replica after one that has failed, unless another caller has."""
        stores = [replica.store for replica in self.region.replicas]
        if self.store == store:
            self.store = stores[stores.index(store) - 1 if store in stores else 0]
