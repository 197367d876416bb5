"""Typed access to the language feature's decoder of a runner."""

from p2pnet.features.language.inference.decoder import LanguageDecoder
from p2pnet.vnode.inference.runner import InferenceRunner


def decoder_of(runner: InferenceRunner) -> LanguageDecoder:
    assert isinstance(runner.decoder, LanguageDecoder)
    return runner.decoder
