"""Keeps the adapter of a merged release, so that the release still exports for PEFT.

Hosts refuse a state with further tensors, so the adapter is a dataset, which the release's
config.json names together with its digest. Every user of a model can read its files. The adapter
is therefore encrypted with a key that is derived from a merged state, which only those who may
export can download.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Self, get_type_hints

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from p2pnet.base.keys import KeyPair
from p2pnet.client.release_checks import check_one_step
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.state import decode_state, encode_state, model_digest, weights_of
from p2pnet.errors import ForgedError, NotFoundError
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.language.export.base_model import ADAPTER_KEY, base_model_of, named
from p2pnet.language.export.frozen_network import Merge
from p2pnet.language.import_export import download_bytes, files_of, prepare_bytes
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.module_paths import module_paths
from p2pnet.log.frozen import States

LORA_BYTES_MAX = 1 << 30  # a release with a larger adapter exports only merged
_KEY_LABEL = b"p2pnet released adapter 1\0"  # the state's plain SHA-256 is public
_TAG_BYTES = 16


@dataclass(frozen=True, slots=True)
class ReleasedAdapter:
    """What a release's config.json says about its adapter.

    Attributes:
        base, revision: see `base_model_of`.
        model_digest, size_bytes: of the adapter's weights, and of their encoding as one state.
        key_vnode: the VNode whose merged state gives the key.
        dataset: the id of the encrypted weights.
        target_modules: see `Settings`. It is not written if it is empty.
    """

    rank: int
    alpha: float
    base: str
    revision: str
    model_digest: str
    size_bytes: int
    key_vnode: str
    dataset: str = ""
    target_modules: str = ""

    @classmethod
    def of(cls, files: Mapping[str, str]) -> Self | None:
        """Reads it from a release's text files; None if they have none. Raises ForgedError."""
        found = parse_object(CONFIG, files.get(CONFIG, "{}")).get(ADAPTER_KEY)
        if found is None:
            return None
        if isinstance(found, dict):
            found = {"target_modules": ""} | found
        types = isinstance(found, dict) and {name: type(found[name]) for name in found}
        if types != get_type_hints(cls):
            raise ForgedError("a release's config.json has a damaged description of its adapter")
        return cls(**found)

    def added_to(self, files: Mapping[str, str]) -> dict[str, str]:
        """The text files of a release with this adapter."""
        description = asdict(self)
        if not self.target_modules:
            del description["target_modules"]
        config = parse_object(CONFIG, files[CONFIG]) | {ADAPTER_KEY: description}
        return {**files, CONFIG: json.dumps(config, indent=2)}

    async def is_from(self, merge: Merge) -> bool:
        """Whether it describes the adapter of a commit."""
        found = await _describe(merge)
        return found is not None and found[0] == replace(self, dataset="")

    def unmerged(
        self, graph: CompiledGraph, files: Mapping[str, str]
    ) -> tuple[CompiledGraph, dict[str, str]]:
        """Converts the release's graph and text files to those of the adapter's network."""
        targets = tuple(self.target_modules.split())
        adaptation = Adaptation(
            self.rank, self.alpha, name=graph.name, max_length=0, target_modules=targets
        )
        paths = module_paths(graph, parse_object(CONFIG, files[CONFIG]))
        return with_adapters(graph, adaptation, paths), named(files, self.base, self.revision)

    async def weights(
        self, session: Session, release: NetworkInfo, states: States
    ) -> dict[str, Array]:
        """Downloads the adapter's weights, by VNODE.NAME.

        Raises:
            RefusedError: this user may not export the release.
            NotFoundError: no peer stores them any more.
            ForgedError: they are not those that the release names.
        """
        forged = ForgedError(f"the adapter of {release.name} is damaged: export it with --merge")
        if self.key_vnode not in states:
            raise forged
        state = await session.fetch(states[self.key_vnode], release.state_url)
        try:
            padded = await download_bytes(session, self.dataset, 2 * LORA_BYTES_MAX, "the adapter")
        except NotFoundError:
            raise NotFoundError(
                f"no online peer stores the adapter of {release.name}: export it with --merge"
            ) from None

        def decrypt() -> dict[str, Array]:
            encrypted = padded[: self.size_bytes + _TAG_BYTES]
            try:
                weights = decode_state(_cipher(state).decrypt(self._nonce, encrypted, None))[0]
            except InvalidTag:
                raise forged from None
            if model_digest(weights) != self.model_digest:
                raise forged
            return weights

        return await asyncio.to_thread(decrypt)

    @property
    def _nonce(self) -> bytes:
        return hashlib.sha256(self.model_digest.encode()).digest()[:12]


async def prepare_adapter(
    merge: Merge, owner: KeyPair
) -> tuple[ReleasedAdapter | None, Callable[[], Awaitable[None]] | None]:
    """The adapter that a release of a commit keeps, if any, and a function that uploads it."""
    if (found := await _describe(merge)) is None:
        return None, None
    adapter, content = found
    cipher = await asyncio.to_thread(_cipher, await merge.state(adapter.key_vnode))
    encrypted = await asyncio.to_thread(cipher.encrypt, adapter._nonce, content, None)
    dataset, upload = await prepare_bytes(merge.session, owner, "adapter", encrypted)
    return replace(adapter, dataset=dataset), upload


async def _describe(merge: Merge) -> tuple[ReleasedAdapter, bytes] | None:
    """A commit's adapter and its encoded weights; None if it is too large, or not for PEFT."""
    adapters, files = adapters_of(merge.graph), await files_of(merge.session, merge.graph)
    if CONFIG not in files or sum(node.param_bytes for node in adapters.values()) > LORA_BYTES_MAX:
        return None
    states = await asyncio.gather(*map(merge.adapter_state, adapters))
    decoded = list(map(decode_state, states))
    check_one_step(step for _, step in decoded)
    weights: dict[str, Array] = {}
    for node, (tensors, _) in zip(adapters.values(), decoded, strict=True):
        weights |= weights_of(node.id, tensors)

    def update(vnode: str) -> float:
        node = adapters[vnode]
        ups = (name for name in node.param_shapes if name.startswith("lora_B"))
        return max(float(np.abs(weights[f"{node.id}.{name}"]).max()) for name in ups)

    config = next(iter(adapters.values())).config
    base, revision = base_model_of(merge.graph.name, parse_object(CONFIG, files[CONFIG]))
    content = await asyncio.to_thread(encode_state, weights, 0)
    adapter = ReleasedAdapter(
        rank=as_int(config["rank"]),
        alpha=float(config["alpha"]),  # type: ignore[arg-type]
        base=base,
        revision=str(revision or ""),
        model_digest=await asyncio.to_thread(model_digest, weights),
        size_bytes=len(content),
        key_vnode=max(adapters, key=update),  # one without an update has its base model's state
        target_modules=merge.graph.target_modules,
    )
    return adapter, content


def _cipher(state: bytes) -> ChaCha20Poly1305:
    key = hashlib.sha256(_KEY_LABEL)
    key.update(state)
    return ChaCha20Poly1305(key.digest())
