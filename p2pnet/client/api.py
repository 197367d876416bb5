"""`Client` and `Network`, for programs without async.

They run `AsyncClient` and `AsyncNetwork` (`p2pnet.client.aio`, `network`) on an event loop in a
thread of their own, and block until a call is done. The program's own batches and callbacks run
in its own thread, where they may block and be interrupted.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import CancelledError
from contextlib import ExitStack
from dataclasses import replace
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
    TypeVarTuple,
    Unpack,
)

from p2pnet.base.keys import KeyPair
from p2pnet.client.aio import AsyncClient, SubmitOptions
from p2pnet.client.callbacks import Callback, FunctionCallback
from p2pnet.client.connection import CALL_TIMEOUT_S
from p2pnet.client.network import AsyncNetwork
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training.audits import Audit
from p2pnet.client.training.epochs import EpochBatches, epochs_of
from p2pnet.errors import CancelledByUs, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.net.bridge import AsyncioThread

if TYPE_CHECKING:
    from torch import nn


T = TypeVar("T")
Ts = TypeVarTuple("Ts")
P = ParamSpec("P")
Twin = TypeVar("Twin")
Twin_co = TypeVar("Twin_co", covariant=True)

CANCEL_S = 10.0

_END: Any = object()


class Portal:
    """Runs coroutines on the loop's thread, and functions that they call in the caller's thread."""

    def __init__(self, thread: AsyncioThread) -> None:
        self._thread = thread
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

    def run(self, coro_fn: Callable[[Unpack[Ts]], Coroutine[Any, Any, T]], *args: *Ts) -> T:
        """Runs `coro_fn(*args)` and waits for it; Ctrl-C cancels it. In the caller's thread.

        Raises:
            CancelledByUs: the client was closed meanwhile.
        """
        ended = threading.Event()

        async def whole() -> T:
            try:
                return await coro_fn(*args)
            finally:
                ended.set()

        future = self._thread.submit(whole)
        future.add_done_callback(lambda _: self._work.put(None))
        try:
            while (work := self._work.get()) is not None:
                work()
            return future.result()
        except CancelledError:
            raise CancelledByUs("the client was closed") from None
        except BaseException:
            if future.cancel():
                ended.wait(CANCEL_S)  # for its clean-up
            raise

    async def call(self, function: Callable[[Unpack[Ts]], T], *args: *Ts) -> T:
        """Runs `function(*args)` in the caller's thread. Called on the loop."""
        loop = asyncio.get_running_loop()
        result: asyncio.Future[T] = loop.create_future()

        def settle(value: T | None, error: Exception | None) -> None:
            if result.done():
                return  # cancelled
            if error is not None:
                result.set_exception(error)
            else:
                result.set_result(value)  # type: ignore[arg-type]

        def work() -> None:
            value: T | None = None
            problem: Exception | None = None
            try:
                value = function(*args)
            except Exception as error:
                problem = error
            loop.call_soon_threadsafe(settle, value, problem)

        self._work.put(work)
        return await result

    async def iterate(self, items: Callable[[], Iterable[T]]) -> AsyncIterator[T]:
        """Iterates over `items()` in the caller's thread."""
        iterator = await self.call(lambda: iter(items()))
        while (item := await self.call(next, iterator, _END)) is not _END:
            yield item


class _Called(Callback):
    """A program's callback, which is called in its own thread."""

    def __init__(self, portal: Portal, callback: Callback) -> None:
        self._portal, self._callback = portal, callback

    def on_begin(self, steps: int | None, done: int) -> object:
        return self._portal.call(self._callback.on_begin, steps, done)

    def on_step(self, step: int, loss: float) -> object:
        self._callback.steps_done = self.steps_done
        return self._portal.call(self._callback.on_step, step, loss)

    def on_validation(self, score: Mapping[str, Any]) -> object:
        return self._portal.call(self._callback.on_validation, score)

    def on_epoch(self, row: dict[str, Any]) -> object:
        return self._portal.call(self._callback.on_epoch, row)


class _Blocking(Protocol[Twin_co]):
    """Whatever has an asynchronous twin, and can wait for what that does."""

    @property
    def _twin(self) -> Twin_co: ...

    def _wait(self, coro: Coroutine[Any, Any, T]) -> T: ...


def blocking(
    method: Callable[Concatenate[Twin, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[Twin], P], T]:
    """The same method of a blocking class, which returns once it is done."""

    @wraps(method)
    def call(self: _Blocking[Twin], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._wait(method(self._twin, *args, **kwargs))

    return call


def taking(
    method: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[..., T]], Callable[Concatenate[Any, P], T]]:
    """Says that a method takes what its asynchronous twin takes."""
    return lambda call: update_wrapper(call, method, assigned=(), updated=())


def streaming(
    method: Callable[Concatenate[Twin, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[_Blocking[Twin], P], Generator[T, None, None]]:
    """The same method of a blocking class, which waits for each item."""

    @wraps(method)
    def call(
        self: _Blocking[Twin], /, *args: P.args, **kwargs: P.kwargs
    ) -> Generator[T, None, None]:
        return _each(self, method(self._twin, *args, **kwargs))

    return call


def _each(owner: _Blocking[Any], items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    turn = asyncio.Lock()  # Ctrl-C leaves this function before the generator has stopped

    async def following() -> T:
        async with turn:
            return await anext(items, _END)

    async def close() -> None:
        async with turn:
            await items.aclose()

    try:
        while (item := owner._wait(following())) is not _END:
            yield item
    finally:
        owner._wait(close())


class Client:
    """A client of a swarm, with the arguments of `AsyncClient`; it connects at once.

    Use a client and its networks in one thread only.
    """

    def __init__(
        self,
        bootstrap: str | Path | Sequence[str] = (),
        *,
        data_dir: str | Path | None = None,
        kad_protocol: str | None = None,
    ) -> None:
        self._stack = ExitStack()
        try:
            self.thread = self._stack.enter_context(AsyncioThread("p2pnet-client-grpc"))
            self._twin = AsyncClient(bootstrap, data_dir=data_dir, kad_protocol=kad_protocol)
            self._stack.callback(lambda: self.run(self._twin.close()))
            self.run(self._twin.open())
        except BaseException:
            self._stack.close()
            raise

    @property
    def session(self) -> Session:
        """The connection, for `run`."""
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
    register_data = blocking(AsyncClient.register_data)
    datasets = blocking(AsyncClient.datasets)
    dataset = blocking(AsyncClient.dataset)
    samples = blocking(AsyncClient.samples)
    drop_data = blocking(AsyncClient.drop_data)
    jobs = blocking(AsyncClient.jobs)

    new_charter = blocking(AsyncClient.new_charter)
    choose_charter = blocking(AsyncClient.choose_charter)
    charter = blocking(AsyncClient.charter)
    charter_history = blocking(AsyncClient.charter_history)
    release_key = blocking(AsyncClient.release_key)
    apply_charter = blocking(AsyncClient.apply_charter)
    proposals = blocking(AsyncClient.proposals)
    propose = blocking(AsyncClient.propose)
    sign = blocking(AsyncClient.sign)
    object_to = blocking(AsyncClient.object_to)
    verify_release = blocking(AsyncClient.verify_release)
    fork = blocking(AsyncClient.fork)

    def submit(
        self, model: str | Path | Mapping[str, Any] | nn.Module, **options: Unpack[SubmitOptions]
    ) -> Network:
        """Submits a network and waits until it is placed; see `AsyncClient.submit`."""
        return Network(self, self.wait(self._twin.submit(model, **options)))

    def import_model(self, path: str | Path, *, name: str, **options: Any) -> Network:
        """Makes a network of a published language model; see `AsyncClient.import_model`."""
        return Network(self, self.wait(self._twin.import_model(path, name=name, **options)))

    def network(self, name: str) -> Network:
        """Finds a submitted network by name or id; raises NotFoundError."""
        return Network(self, self.wait(self._twin.network(name)))

    def owner(self) -> KeyPair:
        """The key for submitting and cancelling networks; it is created at first use."""
        return self._twin.owner()

    def run(self, coro: Coroutine[Any, Any, T], timeout_s: float = CALL_TIMEOUT_S) -> T:
        """Runs a coroutine of the session and waits for it.

        Raises:
            UnreachableError: it took longer than `timeout_s` and was cancelled.
        """
        try:
            return self.thread.run(coro, timeout_s)
        except TimeoutError:
            raise UnreachableError(f"there was no answer within {timeout_s:g} s") from None

    def wait(self, coro: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine that has its own timeouts."""
        return self.thread.run(coro, None)

    _wait = wait

    def start(self, coro: Coroutine[Any, Any, None]) -> None:
        """Starts a coroutine on the session's loop without waiting for it."""

        async def begin() -> None:
            await coro

        self.thread.submit(begin)


class Network:
    """A network in the swarm, like `AsyncNetwork`; from `Client.submit` or `Client.network`."""

    def __init__(self, client: Client, twin: AsyncNetwork) -> None:
        self._client = client
        self._twin = twin

    def _wait(self, coro: Coroutine[Any, Any, T]) -> T:
        return self._client.wait(coro)

    @property
    def info(self) -> NetworkInfo:
        """The network's record in the DHT."""
        return self._twin.info

    @property
    def name(self) -> str:
        """The name that it was submitted with."""
        return self._twin.name

    @property
    def recoveries(self) -> list[str]:
        """The reasons for recoveries while this object trained the network."""
        return self._twin.recoveries

    @property
    def graph(self) -> CompiledGraph:
        """The compiled graph."""
        return self._wait(self._twin.graph())

    samples = blocking(AsyncNetwork.samples)
    register_data = blocking(AsyncNetwork.register_data)
    inputs = blocking(AsyncNetwork.inputs)
    classes = blocking(AsyncNetwork.classes)

    @taking(AsyncNetwork.train)
    def train(self, batches: Any, **options: Any) -> list[dict[str, Any]]:
        """Trains; returns a dict per epoch: epoch, loss, accuracy (or None), samples_per_s.

        See `AsyncNetwork.train`. Batches are made, and callbacks called, in this thread;
        `on_notice` is called in another.
        """
        portal = Portal(self._client.thread)
        callbacks = options.pop("callbacks", ())
        functions = FunctionCallback(options.pop("on_step", None), options.pop("on_epoch", None))
        called = [_Called(portal, it) for it in (functions, *callbacks)]
        here = self._here(portal, batches, **options)
        try:
            return portal.run(lambda: self._twin.train(here, callbacks=called, **options))
        finally:  # after Ctrl-C, the portal passes nothing on
            for callback in callbacks:
                callback.on_end()

    def _here(
        self,
        portal: Portal,
        batches: Any,
        *,
        epochs: int = 1,
        batch_size: int | None = None,
        seed: int | None = None,
        **others: object,
    ) -> EpochBatches:
        """The batches of each epoch, which the program makes in its own thread."""
        fed = self._wait(epochs_of(self._twin._trainer.data, batches, epochs, batch_size, seed))
        batches_of: Any = fed.of
        return replace(fed, of=lambda epoch: portal.iterate(lambda: batches_of(epoch)))

    evaluate = blocking(AsyncNetwork.evaluate)
    begin_job = blocking(AsyncNetwork.begin_job)
    job = blocking(AsyncNetwork.job)
    stop_job = blocking(AsyncNetwork.stop_job)

    @taking(AsyncNetwork.audit)
    def audit(self, batches: Any, **options: Any) -> Audit:
        """Repeats the steps between two commits here; see `AsyncNetwork.audit`."""
        portal = Portal(self._client.thread)
        here = self._here(portal, batches, **options)
        return portal.run(lambda: self._twin.audit(here, **options))

    train_step = blocking(AsyncNetwork.train_step)
    backward = blocking(AsyncNetwork.backward)
    backward_parts = blocking(AsyncNetwork.backward_parts)
    finish = blocking(AsyncNetwork.finish)
    abandon = blocking(AsyncNetwork.abandon)

    def __call__(self, x: Any) -> Any:
        """The network's output: a Tensor for a Tensor, otherwise an array. Samples come first."""
        return self._wait(self._twin(x))

    infer = streaming(AsyncNetwork.infer)
    generate = streaming(AsyncNetwork.generate)
    tokenizer = blocking(AsyncNetwork.tokenizer)

    def chat(
        self, messages: str | Sequence[Mapping[str, Any]], **options: Any
    ) -> Generator[str, None, None]:
        """Yields the model's answer in a conversation; see `AsyncNetwork.chat`."""
        return _each(self, self._twin.chat(messages, **options))

    serve = streaming(AsyncNetwork.serve)
    locate = blocking(AsyncNetwork.locate)
    status = blocking(AsyncNetwork.status)
    cancel = blocking(AsyncNetwork.cancel)
    ticket = blocking(AsyncNetwork.ticket)
    revoke_tickets = blocking(AsyncNetwork.revoke_tickets)

    def access(self, **change: str | Sequence[str]) -> dict[str, str | list[str]]:
        """Who may use the network; its owner can change that: `access(train="anyone")`."""
        return self._wait(self._twin.access(**change))

    quarantined = blocking(AsyncNetwork.quarantined)
    lies = blocking(AsyncNetwork.lies)
    pardon = blocking(AsyncNetwork.pardon)
    revert = blocking(AsyncNetwork.revert)
    commits = blocking(AsyncNetwork.commits)
    learning_rate = blocking(AsyncNetwork.learning_rate)

    @taking(AsyncNetwork.copy)
    def copy(self, *args: Any, **options: Any) -> Network:
        """A network that goes on from this one's last commit; see `AsyncNetwork.copy`."""
        return Network(self._client, self._wait(self._twin.copy(*args, **options)))

    credits = blocking(AsyncNetwork.credits)
    weights = blocking(AsyncNetwork.weights)
    export = blocking(AsyncNetwork.export)

    @taking(AsyncNetwork.adapter)
    def adapter(self, *args: Any, **options: Any) -> Network:
        """A network that learns low-rank changes of this one; see `AsyncNetwork.adapter`."""
        return Network(self._client, self._wait(self._twin.adapter(*args, **options)))

    state_dict = blocking(AsyncNetwork.state_dict)
    digest = blocking(AsyncNetwork.digest)
