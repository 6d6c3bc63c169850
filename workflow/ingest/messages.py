"""What the driver exchanges with the actors that turn frames into samples.

    call                                 request            first result
    TransformActor.poll                                     PollResult
    TransformActor.transform             TransformRequest   TransformResult
    TransformActor.poll_and_transform    Share              PollResult, with `transformed`
    TransformActor.copy_boxes            TransformRequest   ReadResult
    TransformActor.transform_copied      TransformRequest   TransformResult
    SecondaryStreamActor.poll                               PollResult
    SecondaryStreamActor.read_boxes      boxes              ReadResult
    WindowActor.process                  WindowRequest      WindowReply
    MemberActor.exchange                 MemberRequest      MemberResult

Samples and frames are further results of these calls, and bypass the driver; see `packing`. Most
classes are neither frozen nor slotted, because either makes them slower to build and to pickle.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from workflow.data.arrays.stored import Source
from workflow.data.contract import DataContract
from workflow.data.protocols import Normaliser, Transform
from workflow.data.types import Array, Box, Dropped, Frame, Key, Member, Sample, StreamState
from workflow.data.windows.division import Findings, Outline
from workflow.ingest.assumptions import Evidence
from workflow.ingest.chain import measure
from workflow.ingest.sample_table import SampleTable
from workflow.ingest.sketches import Sketches

if TYPE_CHECKING:
    from workflow.data.protocols import Assignment
    from workflow.ingest.ensemble.feeds import MakeFeed, Output

Packs = list[list[Sample | Frame]]  # one list per replay server; see `packing`
Pack = Mapping[int, Any]  # the same in the driver, by group; see `detached.fetch_list`
JournalEvent = tuple[str, Mapping[str, Any]]  # its name and its fields


class Admission(Enum):
    """The result of opening a stream. While it is PENDING, repeat the call."""

    GRANTED = auto()
    PENDING = auto()  # a live writer admits readers at its next output, which may take any time


@dataclass(kw_only=True)
class IterationInfo:
    """The metadata of an iteration, which a reader knows before it transfers any data."""

    number: int
    time_s: float  # simulation time
    boxes: Sequence[Box]
    records: tuple[str, ...]
    size_bytes: int
    usable: bool = True  # whether it has all records that the chain requires
    member: Member | None = None  # of an ensemble
    position: int | None = None  # in the stream, if the engine counts its steps
    occurrence: int = 1  # how often this reader has seen its number
    steps: Sequence[int] = ()  # the writer's step, and the empty ones just before it
    following: int = 0  # iterations of its burst, which the reader already has


@dataclass(kw_only=True)
class PollResult:
    """The next iteration of a stream or, if `iteration` is None, a change of its state."""

    state: StreamState
    boxes_seen: int  # by this reader since it opened the stream; the ledger must agree
    warnings: Sequence[str]
    iteration: IterationInfo | None = None
    idle_s: float = 0.0  # for which the reader had found no iteration
    transformed: TransformResult | None = None  # if the reader has already processed its boxes

    @property
    def has_more(self) -> bool:
        """Whether the next call has a result at once; see `Executor.gather`."""
        return bool(self.transformed and self.iteration and self.iteration.following)


@dataclass(kw_only=True)
class TransformRequest:
    """The boxes of an iteration that one actor is to turn into samples."""

    iteration: int
    boxes: Sequence[Box]
    shards: Mapping[int, int]  # box index -> replay shard
    groups: Sequence[int] = (0,)  # the replay server that each returned list is for
    held_out: bool = False  # whether the samples are for validation
    slots: int = 0  # number of objects for large arrays; see `packing`
    poll_next: bool = False  # whether to poll afterwards, which saves a call
    read_only: bool = False  # whether only the result's `fingerprint` is wanted
    planes: Sequence[int] = ()  # to sum; see `workflow.ingest.activity`
    examined: Sequence[Box] = ()  # further boxes, which are read only for their `evidence`

    @property
    def payloads(self) -> int:
        """The number of values that the call returns after its result."""
        return len(self.groups) + self.slots

    @property
    def timeouts(self) -> float:
        """The multiple of `transforms.timeout_s` that the call may take."""
        return 1 + len(self.examined) / max(1, len(self.boxes))


class Share(NamedTuple):
    """What one of several readers needs to find its own boxes; see `leases`."""

    assignment: Assignment
    hosts: Mapping[str, str | None]  # of all readers, by name
    lists: int  # of samples, which the call returns for each iteration


@dataclass(kw_only=True)
class ReadResult:
    """What it took to copy boxes out of a stream."""

    iteration: int
    read_s: float = 0.0
    read_bytes: int = 0
    events: Sequence[JournalEvent] = ()  # of the plasma preview
    evidence: list[Evidence] = field(default_factory=list)  # on the config's assumptions


class DetachedPieces(NamedTuple):
    """The IDs of the pieces that the lists of a call have without a source; see `packing`."""

    boxes: Sequence[Mapping[str, int]]  # by list: each piece, and the first box that has it
    slots: Sequence[Sequence[str]]  # the pieces in each slot
    repeated: Sequence[str]  # those of them that the driver may have already


@dataclass(kw_only=True)
class SampleResult:
    """The outcome of applying the chain to some frames."""

    made: SampleTable = field(default_factory=SampleTable)  # the boxes that gave a sample
    dropped: list[Dropped] = field(default_factory=list)
    kept_bytes: int = 0  # the size of the samples
    compute_s: float = 0.0
    groups: Sequence[int] = (0,)  # the replay server that each list of samples is for
    detached: DetachedPieces | None = None  # if any sample has stored arrays

    def add(self, made: Sample | Frame, chain: Sequence[Transform], by: Normaliser | None) -> None:
        """Enter a sample and any moments `by` a normaliser, or a frame that awaits its window."""
        if isinstance(made, Sample):
            self.made.moments += [] if by is None else [measure(chain, by, made)]
            self.kept_bytes += sum(array.nbytes for array in made.arrays.values())
        self.made.boxes.append(made.box.index)
        self.made.fingerprints.append(made.fingerprint)


@dataclass(kw_only=True)
class TransformResult(ReadResult, SampleResult):
    """The outcome of a `TransformRequest`. Each of its boxes is made, dropped or lost."""

    lost: Sequence[tuple[Key, str]] = ()  # the boxes that could not be read, with the reason
    polled: bool = False  # whether the actor polled the stream afterwards
    next_poll: PollResult | None = None  # what it found
    description: DataContract | None = None  # of the first frame
    parameters: Mapping[str, float] | None = None  # of that frame
    fingerprint: tuple[int, int] | None = None  # its box, and a checksum of some of its values
    outline: Outline | None = None  # of the frames, if several actors hold their time windows
    sketches: Sketches | None = None  # of the frames or samples, if a replay policy may use them
    plane_sums: Array | None = None  # of the request's `planes`


# ---------------------------------------------------------------- time windows


@dataclass(kw_only=True)
class WindowOrder:
    """What a window actor is to do with its frames of one iteration; see `TransformRequest`."""

    shards: Mapping[int, int]
    groups: Sequence[int]
    held_out: bool
    slots: int


@dataclass(kw_only=True)
class WindowRequest:
    """The work of one call to a window actor."""

    orders: Sequence[WindowOrder]  # in the order of the stream
    sources: Mapping[str, Source]  # of the pieces of its frames and tracks, by ID
    tracks: bytes = b""  # encoded; none if the frames have passed through their windows already


@dataclass(kw_only=True)
class WindowReply:
    """The outcome of a `WindowRequest`. Without tracks in that, it has only `results`."""

    results: list[SampleResult]  # one for each order
    tracks: bytes = b""  # after the last
    pieces: Sequence[str] = ()  # the IDs of those that the tracks lack a source for
    findings: Findings | None = None


# ---------------------------------------------------------------- ensembles


class OutputId(NamedTuple):
    """Identifies a member's output that an actor holds. The driver numbers the feeds."""

    feed: int
    position: int


@dataclass(kw_only=True)
class HeldOutput:
    """The `Output.content` that the driver sees, while the values stay in the actor."""

    id: OutputId
    written_boxes: int  # before tiling
    info: IterationInfo  # the driver replaces its number


@dataclass(kw_only=True)
class OutputRequest:
    """The place of a held output in the merged stream, and the request to transform it."""

    id: OutputId
    member: Member
    parameters: dict[str, float]
    transform: TransformRequest


@dataclass
class MemberRequest:
    """The work of one call to a member actor. It is false if there is none."""

    transforms: list[OutputRequest] = field(default_factory=list)
    discards: list[OutputId] = field(default_factory=list)
    closes: list[int] = field(default_factory=list)  # feeds
    opens: dict[int, MakeFeed] = field(default_factory=dict)  # by feed

    def __bool__(self) -> bool:
        return bool(self.transforms or self.discards or self.closes or self.opens)


@dataclass
class FeedUpdate:
    """What a call found in one feed. `state` and `failure` apply after the outputs."""

    outputs: list[Output] = field(default_factory=list)
    state: StreamState = StreamState.RUNNING
    failure: str = ""


@dataclass(kw_only=True)
class MemberResult:
    """The outcome of a `MemberRequest`. It is false if it has no samples and no outputs."""

    transformed: list[TransformResult]  # one for each of its `transforms`
    feeds: dict[int, FeedUpdate]  # only those that were polled or failed to open
    warnings: Sequence[str]
    polled_s: float

    def __bool__(self) -> bool:
        return bool(self.transformed) or any(feed.outputs for feed in self.feeds.values())
