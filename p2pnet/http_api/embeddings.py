"""Requests and responses of OpenAI's /v1/embeddings. Sans-I/O."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from p2pnet.errors import UsageError
from p2pnet.hops.tensors import Array
from p2pnet.language.text.request_model import RequestModel

EMBEDDED_MAX = 2048  # in one request


class EmbeddingRequest(RequestModel):
    """A request for /v1/embeddings."""

    model: str
    input: str | list[str] | list[int] | list[list[int]]
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: Annotated[int, Field(ge=1)] | None = None

    def texts(self) -> list[str]:
        """The input texts. Raises UsageError for an empty one, too many, or token ids."""
        given = [self.input] if isinstance(self.input, str) else self.input
        if not given or "" in given:
            raise UsageError("input must be one or more texts, none of them empty")
        if len(given) > EMBEDDED_MAX:
            raise UsageError(f"input has {len(given)} texts: at most {EMBEDDED_MAX} at a time")
        found = [text for text in given if isinstance(text, str)]
        if len(found) < len(given):
            # Clients send ids of OpenAI's tokenizer, which are wrong for every other model.
            raise UsageError(
                "input has token ids, which differ between models: send texts "
                "(langchain does with OpenAIEmbeddings(check_embedding_ctx_length=False))"
            )
        return found

    def row(self, index: int, pieces: Sequence[Array], tokens: Sequence[int]) -> dict[str, Any]:
        """A text's embedding: the mean of its pieces', weighted by their token counts.

        Raises UsageError if `dimensions` exceeds the embedding's size.
        """
        vector = pieces[0]
        if self.dimensions and self.dimensions > len(vector):
            raise UsageError(f"dimensions: {self.model} has only {len(vector)}")
        if len(pieces) > 1 or self.dimensions:
            vector = np.average(pieces, axis=0, weights=tokens)[: self.dimensions]
            vector = (vector / max(float(np.linalg.norm(vector)), 1e-12)).astype(np.float32)
        values: Any = vector.tolist()
        if self.encoding_format == "base64":
            values = base64.b64encode(vector.astype("<f4").tobytes()).decode()
        return {"object": "embedding", "index": index, "embedding": values}
