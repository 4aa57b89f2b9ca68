"""The client of the metadata services of message queues. Begin with `MqClient`.

`pb` has the messages of `mq.proto`. The errors are those of `flotilla`.
"""

from .._mq_calls import Stream
from ..proto import mq_pb2 as pb
from ._client import MqClient
from ._log import LogAppender, LogReader
from ._member import Broker, Member
from ._metering import UsageRecorder
from ._role import Candidate, Master, Role, Slave

__all__ = [
    "Broker",
    "Candidate",
    "LogAppender",
    "LogReader",
    "Master",
    "Member",
    "MqClient",
    "Role",
    "Slave",
    "Stream",
    "UsageRecorder",
    "pb",
]
