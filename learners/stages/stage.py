"""The forward and backward passes of one stage."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge, saved_tensors_hooks

from learners.data.inputs import to_tensors
from learners.networks import loss_terms, seeded_rng
from learners.protocols import Model
from learners.stages import partition, threshold
from learners.stages.heads import apply_head
from learners.stages.trace import Call, Trace, Value, record, refusal, weights_of, without_weights
from learners.supervised import Supervised
from learners.supervision.applied_loss import LOSS
from workflow.averaging.pipeline import Split
from workflow.data.types import Batch
from workflow.monitor.diagnosis import activity

Message = dict[str, Tensor]
MAX_TRACES = 64  # input shapes that a stage remembers
HEAD = "billow_head."  # prefix of the parameters of local losses


def has_separate_loss(model: Any, network: nn.Module) -> bool:
    """Return whether the loss depends only on the network's output. It then needs no tracing."""
    methods = [getattr(type(model), name, None) for name in ("losses", "predict")]
    return methods == [Supervised.losses, Supervised.predict] and LOSS in vars(network)


def trace_model(model: Any, network: nn.Module, inputs: Mapping[str, Tensor]) -> Trace:
    """Trace a model up to its output if it has a separate loss, or else up to its loss terms."""
    if has_separate_loss(model, network):
        return record(lambda fake, arrays, _: model.predict(fake, arrays), network, inputs)
    return record(partial(loss_terms, model), network, inputs)


def head_inputs(sent: list[Value]) -> list[Value]:
    """Return the values from which a local loss is computed."""
    return [value for value in sent if value.requires_grad]


@dataclass(kw_only=True)
class Pass:
    """A micro-batch between its forward and its backward pass."""

    received: Message
    sent: Message = field(default_factory=dict)
    terms: Mapping[str, Tensor] = field(default_factory=dict)  # if the stage has a loss
    buffers: Message = field(default_factory=dict)  # copies, which the forward pass updates
    # Gradient edges of layer outputs, with the parameters that only this layer uses.
    layers: list[tuple[Any, list[Tensor]]] = field(default_factory=list)
    saved_bytes: dict[int, int] = field(default_factory=dict)  # of activations, by address
    forward_s: float = 0.0


class Stage:
    """A consecutive part of a model's forward pass.

    Args:
        model: Model plug-in.
        network: The complete network. The weights of other stages are removed from it.
        split: The cuts, and the stage of each weight.
        index: Which stage this is.
        device: Where to compute.

    Attributes:
        parameters: Those of the network, followed by the `heads` of a local loss.
    """

    def __init__(
        self,
        model: Model,
        network: nn.Module,
        split: Split,
        index: int,
        *,
        device: torch.device,
    ) -> None:
        self.network, self.split, self.index, self.device = network, split, index, device
        self.last = index == len(split.layers)
        self.skeleton = without_weights(network)
        self._model = model
        self._traces: dict[Any, tuple[Trace, range, list[Value], list[Value]]] = {}
        others = {t for name, t in weights_of(network).items() if split.owners[name] != index}
        for tensor in weights_of(network).values():
            tensor.data = (tensor.new_empty(0) if tensor in others else tensor.data).to(device)
        for module in network.modules():
            for held in (module._parameters, module._buffers):
                held.update({name: None for name, tensor in held.items() if tensor in others})
        self.weights = weights_of(network)
        self.heads = {
            f"{HEAD}{i}": nn.Parameter(torch.zeros(shape, device=device))
            for i, shape in enumerate(split.heads.get(index, ()))
        }
        self.parameters = dict(network.named_parameters()) | self.heads

    def prepare(self, batch: Batch) -> tuple[Message, Trace, range, list[Value], list[Value]]:
        """Return the inputs, their trace, this stage's calls, and what it receives and sends."""
        where = f"stage {self.index}, batch of step {batch.step}"
        inputs = to_tensors(batch.arrays, self._model.needs(), where=where, device=self.device)
        shapes = tuple(tuple(tensor.shape) for tensor in inputs.values())
        if shapes not in self._traces:
            if len(self._traces) == MAX_TRACES:
                del self._traces[next(iter(self._traces))]
            trace, layers = trace_model(self._model, self.skeleton, inputs), self.split.layers
            used = {value.name for value in trace.values if value.calls}
            for name, stage in partition.owners(trace, layers).items():
                if name in used and stage != self.split.owners[name]:
                    raise refusal(f"'{name}'", f"another stage needs it for the shapes {shapes}")
            first, end = partition.bounds(trace, layers)[self.index : self.index + 2]
            sent = [] if self.last else partition.crossing(trace, end)
            self._traces[shapes] = trace, range(first, end), partition.crossing(trace, first), sent
        return inputs, *self._traces[shapes]

    def forward(
        self, batch: Batch, message: Message, *, density: float = 1.0, defer: bool = False
    ) -> Pass:
        """Continue the previous stage's pass.

        `density` is the fraction of each activation to send; `defer` prepares `backward_inputs`.
        """
        inputs, trace, calls, incoming, outgoing = self.prepare(batch)
        one = Pass(received=message)
        one.buffers = {n: t.clone() for n, t in self.weights.items() if n not in self.parameters}
        known = {"input": inputs, "parameter": self.weights, "buffer": one.buffers, "result": {}}
        tensors = {v: known[v.kind][v.name] for v in trace.values if v.name in known[v.kind]}
        generators = [torch.Generator().manual_seed(batch.seed), torch.default_generator]
        if self.device.type == "cuda":
            generators.append(torch.cuda.default_generators[self.device.index or 0])
        # With hooks, autograd also accepts weights that were updated since the forward pass.
        with seeded_rng(batch.seed, self.device), count_saved(one.saved_bytes), activity.busy():
            seeded = [generator.get_state() for generator in generators]
            for i, generator in enumerate(generators):
                generator.set_state(message.get(f"random/{i}", seeded[i]))
            tensors |= {value: self._decode(trace, value, message) for value in incoming}
            for number in calls:
                call = trace.calls[number]
                call.run(tensors, generators[0])
                if defer:
                    one.layers += _separable(trace, call, tensors)
                for value in (*call.reads, *call.results):
                    if value.calls[-1] == number:
                        tensors.pop(value, None)
            for value in outgoing:
                one.sent |= self._encode(value, tensors[value], density)
            for i, generator in enumerate(generators):
                if not (self.last or torch.equal(state := generator.get_state(), seeded[i])):
                    one.sent[f"random/{i}"] = state
            one.terms = self._loss(trace, inputs, tensors, outgoing)
            one.forward_s = activity.computing_s()
        for tensor in (*one.sent.values(), *message.values()):
            one.saved_bytes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        for parameter in self.parameters.values():
            one.saved_bytes.pop(parameter.untyped_storage().data_ptr(), None)
        return one

    def _encode(self, value: Value, tensor: Tensor, density: float) -> Message:
        key, sparse = str(value.number), value.from_input and value.requires_grad
        tensor = tensor.detach() if self.split.heads else tensor
        if density == 1 or not sparse or tensor.ndim < 2:
            return {key: tensor}
        values, mask = threshold.compress(tensor, density)
        return {key: values, f"mask/{key}": mask}

    def _decode(self, trace: Trace, value: Value, message: Message) -> Tensor:
        tensor = message[str(value.number)].to(self.device)
        if (mask := message.get(f"mask/{value.number}")) is not None:
            return threshold.expand(tensor, mask, value.shape)
        return tensor.clone() if value.storage in trace.modified else tensor

    def _loss(
        self, trace: Trace, inputs: Message, tensors: dict[Value, Tensor], outgoing: list[Value]
    ) -> Mapping[str, Tensor]:
        if not (self.last or self.heads):
            return {}
        if not has_separate_loss(self._model, self.network):
            return {name: tensors[value] for name, value in trace.outputs.items()}
        (value,) = trace.outputs.values()
        pairs = zip(self.heads.values(), head_inputs(outgoing), strict=True)
        local = (apply_head(head, tensors[source], value.shape) for head, source in pairs)
        computed: Any = partial(_first, tensors[value] if self.last else sum(local))
        setattr(computed, LOSS, getattr(self.network, LOSS))
        return loss_terms(self._model, computed, inputs)

    def backward(self, one: Pass, gradients: Message) -> Message:
        """Accumulate the parameters' gradients, and return those of the received tensors."""
        outputs, given = _roots(one, gradients)
        if outputs:
            torch.autograd.backward(outputs, given)
        return {key: t.grad for key, t in one.received.items() if t.grad is not None}

    def backward_inputs(self, one: Pass, gradients: Message) -> tuple[Message, Callable[[], Any]]:
        """Like `backward`, but leave the parameters' gradients to the returned function."""
        outputs, given = _roots(one, gradients)
        received = {key: t for key, t in one.received.items() if t.requires_grad}
        if not (outputs and received):
            return {}, partial(self.backward, one, gradients)
        later = {parameter for _, some in one.layers for parameter in some}
        rest = [p for p in self.parameters.values() if p.requires_grad and p not in later]
        wanted = [*received.values(), *(edge for edge, _ in one.layers)]
        found = torch.autograd.grad(outputs, wanted, given, retain_graph=True, allow_unused=True)

        def finish() -> None:
            for (edge, some), gradient in zip(one.layers, found[len(received) :], strict=True):
                if gradient is not None:
                    torch.autograd.backward([edge], [gradient], inputs=some, retain_graph=True)
            if rest:  # such as tied weights, for which the backward pass is repeated
                torch.autograd.backward(outputs, given, inputs=rest)

        return {k: g for k, g in zip(received, found, strict=False) if g is not None}, finish


def count_saved(sizes: dict[int, int]) -> saved_tensors_hooks:
    """Return a context that enters the bytes saved for the backward pass in `sizes`, by address."""

    def pack(tensor: Tensor) -> Tensor:
        if tensor.layout == torch.strided:
            sizes[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor.detach()

    return saved_tensors_hooks(pack, _first)


def _first(value: Any, *_: Any) -> Any:
    return value


def _roots(one: Pass, gradients: Message) -> tuple[list[Tensor], list[Tensor]]:
    if one.terms and (total := one.terms["total"]).requires_grad:
        return [total], [torch.ones_like(total)]
    return [one.sent[k] for k in gradients], [g.to(one.sent[k]) for k, g in gradients.items()]


def _separable(
    trace: Trace, call: Call, tensors: Mapping[Value, Tensor]
) -> list[tuple[Any, list[Tensor]]]:
    """Return a call's output and parameters, if the gradient of the first gives the second's."""
    own = {v for v in call.reads if v.kind == "parameter" and v.requires_grad and len(v.calls) == 1}
    if not own or len(call.results) != 1:
        return []
    output = tensors[call.results[0]]
    if output.grad_fn is None or (output._is_view() and call.results[0].storage in trace.modified):
        return []  # changing a view in place rewrites its history
    return [(get_gradient_edge(output), [tensors[value] for value in own])]
