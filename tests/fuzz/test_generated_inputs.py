"""Run each decoder on a thousand generated inputs. `make fuzz` uses ten million."""

import tracemalloc
from itertools import islice

import pytest

from tests.fuzz.fuzz_decoders import DECODERS, Decoder, feed
from tests.fuzz.fuzz_inputs import generate
from tests.support import variants

INPUTS = 1000
PEAK_BYTES_MAX = 16 * 1024 * 1024


@variants.quick("refusal", "frame", "log-record", "snapshot-file", "object-call")
@pytest.mark.parametrize("name", DECODERS)
def test_decoders_raise_only_declared_errors_and_use_bounded_memory(name: str) -> None:
    inputs = [*islice(generate(DECODERS[name].samples, name), INPUTS)]

    tracemalloc.start()
    try:
        taken = feed(name, inputs)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert taken, "no input gets to the decoder's end"
    assert peak < PEAK_BYTES_MAX


def test_fuzzer_detects_decoder_that_trusts_a_length_field(monkeypatch: pytest.MonkeyPatch) -> None:
    planted = Decoder(lambda data: data and data[data[0]], [b"\x03abc"], (ValueError,))
    monkeypatch.setitem(DECODERS, "planted", planted)

    with pytest.raises(IndexError, match="again: feed"):
        feed("planted", islice(generate(planted.samples, "planted"), INPUTS))
