"""`Client` and `Network`, the blocking interface.

They run `AsyncClient` and `AsyncNetwork` on an event loop in a background thread, and block until
each call finishes. The program's batch iterators and callbacks run in the program's own thread,
where they may block and be interrupted.
"""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    Callable,
    Coroutine,
    Generator,
    Mapping,
    Sequence,
)
from contextlib import ExitStack, suppress
from functools import update_wrapper, wraps
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
)

from p2pnet.api.async_client import AsyncClient
from p2pnet.api.async_network import AsyncNetwork
from p2pnet.api.model_import import ModelImporter
from p2pnet.api.portal import EXHAUSTED, Portal
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.base.keys import KeyPair
from p2pnet.client.connection import CALL_TIMEOUT_S, with_timeout
from p2pnet.client.networks import NetworkRef
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import CancelledByUs
from p2pnet.graph.compiled import CompiledGraph

if TYPE_CHECKING:
    from torch import nn


T = TypeVar("T")
P = ParamSpec("P")
Twin = TypeVar("Twin")
Twin_co = TypeVar("Twin_co", covariant=True)


class _Blocking(Protocol[Twin_co]):
    """A blocking wrapper around an async object, its `_twin`."""

    @property
    def _twin(self) -> Twin_co: ...

    def _wait(self, coro: Coroutine[Any, Any, T]) -> T: ...

    def _portal(self) -> Portal: ...


def blocking(
    method: Callable[Concatenate[Twin, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[Twin], P], T]:
    """Wraps an async method as a blocking one."""

    @wraps(method)
    def call(self: _Blocking[Twin], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._wait(method(self._twin, *args, **kwargs))

    return call


def reading(
    method: Callable[Concatenate[Twin, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[Twin], P], T]:
    """Like `blocking`, for a method that takes data, which the program's thread then reads."""

    @wraps(method)
    def call(self: _Blocking[Twin], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._portal().run(lambda: method(self._twin, *args, **kwargs))

    return call


def typed_like(
    method: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[..., T]], Callable[Concatenate[Any, P], T]]:
    """Makes type checkers apply the parameters of `method` to a method that takes `**options`."""
    return lambda call: call


def signature_of(
    method: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[..., T]], Callable[Concatenate[Any, P], T]]:
    """Gives a blocking method the signature of its async counterpart."""
    return lambda call: update_wrapper(call, method, assigned=(), updated=())


def streaming(
    method: Callable[Concatenate[Twin, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[_Blocking[Twin], P], Generator[T, None, None]]:
    """Wraps an async generator method as a blocking generator."""

    @wraps(method)
    def call(
        self: _Blocking[Twin], /, *args: P.args, **kwargs: P.kwargs
    ) -> Generator[T, None, None]:
        return _iterate(self, method(self._twin, *args, **kwargs))

    return call


def _iterate(owner: _Blocking[Any], items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    turn = asyncio.Lock()  # after Ctrl-C, `close` must wait until `next_item` has stopped

    async def next_item() -> T:
        async with turn:
            return await anext(items, EXHAUSTED)

    async def close() -> None:
        async with turn:
            await items.aclose()

    try:
        while (item := owner._wait(next_item())) is not EXHAUSTED:
            yield item
    finally:
        with suppress(CancelledByUs):  # a client that was closed first has closed `items` too
            owner._wait(close())


class Client:
    """A blocking client of a swarm. It takes the arguments of `AsyncClient`, and connects at once.

    Use a client and its networks from one thread only.
    """

    def __init__(
        self,
        bootstrap: str | Path | Sequence[str] = (),
        *,
        data_dir: str | Path | None = None,
        kad_protocol: str | None = None,
        allow_strangers: bool = False,
    ) -> None:
        self._stack = ExitStack()
        try:
            self.thread = self._stack.enter_context(AsyncioThread("p2pnet-client-grpc"))
            self._twin = AsyncClient(
                bootstrap,
                data_dir=data_dir,
                kad_protocol=kad_protocol,
                allow_strangers=allow_strangers,
            )
            self._stack.callback(lambda: self.run(self._twin.close()))
            self.run(self._twin.open())
        except BaseException:
            self._stack.close()
            raise

    @property
    def session(self) -> Session:
        """The connection to the swarm. Pass its coroutines to `run`."""
        return self._twin.session

    def close(self) -> None:
        """Closes all connections."""
        self._stack.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    members = blocking(AsyncClient.members)
    networks = blocking(AsyncClient.networks)
    watch = streaming(AsyncClient.watch)
    register_data = reading(AsyncClient.register_data)
    preview_data = blocking(AsyncClient.preview_data)
    datasets = blocking(AsyncClient.datasets)
    dataset = blocking(AsyncClient.dataset)
    read_data = blocking(AsyncClient.read_data)
    training_mix = blocking(AsyncClient.training_mix)
    needs_training = blocking(AsyncClient.needs_training)
    samples = reading(AsyncClient.samples)
    drop_data = blocking(AsyncClient.drop_data)
    withdraw_data = blocking(AsyncClient.withdraw_data)
    jobs = blocking(AsyncClient.jobs)

    create_community = blocking(AsyncClient.create_community)
    community = blocking(AsyncClient.community)
    invite = blocking(AsyncClient.invite)
    invitations = blocking(AsyncClient.invitations)
    revoke_invitation = blocking(AsyncClient.revoke_invitation)
    ban = blocking(AsyncClient.ban)
    bans = blocking(AsyncClient.bans)
    new_charter = blocking(AsyncClient.new_charter)
    choose_charter = blocking(AsyncClient.choose_charter)
    charter = blocking(AsyncClient.charter)
    charter_history = blocking(AsyncClient.charter_history)
    release_key = blocking(AsyncClient.release_key)
    apply_charter = blocking(AsyncClient.apply_charter)
    proposals = blocking(AsyncClient.proposals)
    propose = blocking(AsyncClient.propose)
    sign = blocking(AsyncClient.sign)
    releases = blocking(AsyncClient.releases)
    prune = blocking(AsyncClient.prune)
    migrate = blocking(AsyncClient.migrate)
    object_to = blocking(AsyncClient.object_to)
    verify_release = blocking(AsyncClient.verify_release)
    fork = blocking(AsyncClient.fork)

    @typed_like(AsyncClient.submit)
    def submit(self, model: str | Path | Mapping[str, Any] | nn.Module, **options: Any) -> Network:
        """Submits a network and waits until it is placed; see `AsyncClient.submit`."""
        return Network(self, self.wait(self._twin.submit(model, **options)))

    def import_model(self, path: str | Path, *, name: str, **options: Any) -> Network:
        """Creates a network from a published language model; see `AsyncClient.import_model`."""
        importing = ModelImporter.import_model(self._twin, path, name=name, **options)
        return Network(self, self.wait(importing))

    def network(self, name: NetworkRef) -> Network:
        """Finds a network by name or id; see `AsyncClient.network`."""
        return Network(self, self.wait(self._twin.network(name)))

    def chat_model(self, name: str, *, local: bool | None = None) -> Network:
        """Finds the model that `p2pnet chat` would use; see `AsyncClient.chat_model`."""
        return Network(self, self.wait(self._twin.chat_model(name, local=local)))

    def owner(self) -> KeyPair:
        """Returns your key, which signs submissions and cancellations. Created on first use."""
        return self._twin.owner()

    def run(self, coro: Coroutine[Any, Any, T], timeout_s: float = CALL_TIMEOUT_S) -> T:
        """Runs a coroutine on the session's loop, and returns its result.

        Raises:
            UnreachableError: it made no progress for `timeout_s`, and was cancelled.
        """
        return self.wait(with_timeout(coro, timeout_s))

    def wait(self, coro: Coroutine[Any, Any, T]) -> T:
        """Like `run`, without a timeout, for a coroutine that has its own."""
        return self.thread.run(coro, None)

    _wait = wait

    def _portal(self) -> Portal:
        return Portal(self.thread)

    def start(self, coro: Coroutine[Any, Any, None]) -> None:
        """Starts a coroutine on the session's loop without waiting for it."""
        self.thread.submit(lambda: coro)


class Network:
    """The blocking version of `AsyncNetwork`. Get one from `Client.submit` or `Client.network`."""

    def __init__(self, client: Client, twin: AsyncNetwork) -> None:
        self._client = client
        self._twin = twin

    def _wait(self, coro: Coroutine[Any, Any, T]) -> T:
        return self._client.wait(coro)

    def _portal(self) -> Portal:
        return Portal(self._client.thread)

    @property
    def info(self) -> NetworkInfo:
        """The network's record in the DHT."""
        return self._twin.info

    @property
    def name(self) -> str:
        """The name that the network was submitted with."""
        return self._twin.name

    @property
    def recoveries(self) -> list[str]:
        """The reason for each recovery that happened while this object trained the network."""
        return self._twin.recoveries

    @property
    def graph(self) -> CompiledGraph:
        """The network's compiled graph."""
        return self._wait(self._twin.graph())

    samples = reading(AsyncNetwork.samples)
    register_data = reading(AsyncNetwork.register_data)
    inputs = reading(AsyncNetwork.inputs)
    classes = blocking(AsyncNetwork.classes)

    @signature_of(AsyncNetwork.train)
    def train(self, batches: Any = None, **options: Any) -> list[dict[str, Any]]:
        """Trains the network. Returns a dict per epoch: epoch, loss, accuracy, samples_per_s.

        See `AsyncNetwork.train`. Batches are created and callbacks run in the calling thread,
        except `on_notice`, which runs in the client's background thread.
        """
        portal = self._portal()
        callbacks = portal.forward_callbacks(options)
        try:
            return portal.run(lambda: self._twin.train(batches, **options))
        finally:
            for callback in callbacks:
                callback.on_end()

    @signature_of(AsyncNetwork.fine_tune)
    def fine_tune(self, data: Any = None, *, detach: bool = False, **options: Any) -> Network:
        """Trains with the defaults of `p2pnet train`; see `AsyncNetwork.fine_tune`."""
        preparing = self._twin._prepare_fine_tuning(data, detach=detach, **options)
        twin, data, options = self._portal().run(lambda: preparing)
        tuned = Network(self._client, twin)
        (tuned.begin_job if detach else tuned.train)(data, **options)
        return tuned

    def local(self) -> Network:
        """Returns it for inputs that must never leave this machine; see `AsyncNetwork.local`."""
        return Network(self._client, self._twin.local())

    runs_locally = blocking(AsyncNetwork.runs_locally)
    who_answers = blocking(AsyncNetwork.who_answers)
    evaluate = reading(AsyncNetwork.evaluate)
    begin_job = reading(AsyncNetwork.begin_job)
    job = blocking(AsyncNetwork.job)
    stop_job = blocking(AsyncNetwork.stop_job)
    audit = reading(AsyncNetwork.audit)
    train_step = blocking(AsyncNetwork.train_step)
    backward = blocking(AsyncNetwork.backward)
    backward_parts = blocking(AsyncNetwork.backward_parts)
    finish = blocking(AsyncNetwork.finish)
    abandon = blocking(AsyncNetwork.abandon)

    __call__ = blocking(AsyncNetwork.__call__)
    infer = streaming(AsyncNetwork.infer)
    generate = streaming(AsyncNetwork.generate)
    replies = streaming(AsyncNetwork.replies)
    infer_table = blocking(AsyncNetwork.infer_table)
    compare = blocking(AsyncNetwork.compare)
    tokenizer = blocking(AsyncNetwork.tokenizer)

    def chat(
        self, messages: str | Sequence[Mapping[str, Any]], **options: Any
    ) -> Generator[str, None, None]:
        """Yields the model's reply in a conversation; see `AsyncNetwork.chat`."""
        return _iterate(self, self._twin.chat(messages, **options))

    serve = streaming(AsyncNetwork.serve)
    locate = blocking(AsyncNetwork.locate)
    status = blocking(AsyncNetwork.status)
    cancel = blocking(AsyncNetwork.cancel)
    ticket = blocking(AsyncNetwork.ticket)
    revoke_tickets = blocking(AsyncNetwork.revoke_tickets)

    access = blocking(AsyncNetwork.access)
    quarantined = blocking(AsyncNetwork.quarantined)
    lies = blocking(AsyncNetwork.lies)
    pardon = blocking(AsyncNetwork.pardon)
    revert = blocking(AsyncNetwork.revert)
    commits = blocking(AsyncNetwork.commits)
    learning_rate = blocking(AsyncNetwork.learning_rate)

    @signature_of(AsyncNetwork.copy)
    def copy(self, *args: Any, **options: Any) -> Network:
        """Creates an independent network from the latest commit; see `AsyncNetwork.copy`."""
        return Network(self._client, self._wait(self._twin.copy(*args, **options)))

    credits = blocking(AsyncNetwork.credits)
    weights = blocking(AsyncNetwork.weights)
    export = blocking(AsyncNetwork.export)

    @signature_of(AsyncNetwork.merge)
    def merge(self, *args: Any, **options: Any) -> Network:
        """Creates a frozen network with the merged weights; see `AsyncNetwork.merge`."""
        return Network(self._client, self._wait(self._twin.merge(*args, **options)))

    @signature_of(AsyncNetwork.adapter)
    def adapter(self, *args: Any, **options: Any) -> Network:
        """Creates a network that fine-tunes this one with LoRA; see `AsyncNetwork.adapter`."""
        return Network(self._client, self._wait(self._twin.adapter(*args, **options)))

    state_dict = blocking(AsyncNetwork.state_dict)
    digest = blocking(AsyncNetwork.digest)
