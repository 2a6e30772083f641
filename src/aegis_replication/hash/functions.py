"""Named hash functions that map keys to positions. An encoded placement stores the function's name."""

import binascii
import hashlib
import warnings
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

import msgspec
import xxhash

from aegis_replication._base.arguments import as_whole_number, several
from aegis_replication.errors import InvalidKey, UnknownHashFunction

Key: TypeAlias = str | bytes

POSITION_BITS = 64
POSITION_COUNT = 1 << POSITION_BITS
_SAMPLE_COUNT = 32  # one good hash function in 2**32 leaves the top bit clear for all samples


class HashFunction(msgspec.Struct, frozen=True):
    """A named function from bytes to a position in [0, 2**64). The same name must mean the same function everywhere."""

    name: str
    digest: Callable[[bytes], int]
    # Optional: the same hash as eight big-endian bytes, which speeds up batch lookups.
    digest_bytes: Callable[[bytes], bytes] | None = None


class _SavedHashFunction(HashFunction, frozen=True):
    """The function of a decoded placement or strategy, which an earlier release may have accepted with any range."""


def hash_function(choice: str | HashFunction, known: Iterable[HashFunction] = ()) -> HashFunction:
    """Resolve a hash function or its name, searching `known` first. Raises UnknownHashFunction."""
    if isinstance(choice, HashFunction):
        return _checked_hash_function(choice)
    for function in several("hash_functions", known):
        if function.name == choice:
            return _checked_hash_function(function)
    if (found := HASH_FUNCTIONS.get(choice)) is None:
        raise UnknownHashFunction(
            f"hash function {choice!r} is not known: use one of {', '.join(HASH_FUNCTIONS)}, or pass a HashFunction"
        )
    return found


def _checked_hash_function(function: HashFunction) -> HashFunction:
    """Validate a hash function on the empty input and return it."""
    given = as_whole_number(function.digest(b""))
    if given is None or not 0 <= given < POSITION_COUNT:
        raise UnknownHashFunction(
            f"hash function {function.name!r} returned {given!r}: it must return an int in [0, 2**64)"
        )
    if function.digest_bytes is not None and function.digest_bytes(b"") != given.to_bytes(8, "big"):
        raise UnknownHashFunction(f"hash function {function.name!r}: digest_bytes differs from digest, big-endian")
    return function


def saved_hash_function(function: HashFunction) -> HashFunction:
    """Return `function` for an object that is being decoded, whose keys must stay where they are."""
    if function is HASH_FUNCTIONS.get(function.name):
        return function
    return _SavedHashFunction(function.name, function.digest, function.digest_bytes)


def check_range(function: HashFunction, *, bits_min: int = POSITION_BITS) -> None:
    """Raise UnknownHashFunction if sample keys show that a custom function is signed, too wide or too narrow.

    Only warn of a saved function, and of a narrow one that has the `bits_min` with which the caller balances its keys.
    """
    if function is HASH_FUNCTIONS.get(function.name):
        return
    try:
        positions = [int(function.digest(b"%x" % mix(index, 0))) for index in range(_SAMPLE_COUNT)]
    except Exception:  # it may accept only the keys of its program
        return
    is_signed, bits = min(positions) < 0, max(positions).bit_length()
    if is_signed or bits != POSITION_BITS:
        message = (
            f"hash function {function.name!r} doesn't spread its results over the unsigned 64-bit integers, so keys "
            f"may all land in one place: use one that does, such as {DEFAULT_HASH_FUNCTION!r}, which moves keys"
        )
        if (is_signed or not bits_min <= bits <= POSITION_BITS) and not isinstance(function, _SavedHashFunction):
            raise UnknownHashFunction(message)
        warnings.warn(message, RuntimeWarning, stacklevel=2)


def mix(position: int, seed: int) -> int:
    """Rehash a position. Each seed in [0, 2**64) gives an independent result."""
    return xxhash.xxh3_64_intdigest(position.to_bytes(8, "little"), seed)


def key_bytes(key: Key) -> bytes:
    """Return the bytes to hash, encoding str as UTF-8. Raises InvalidKey unless the key is text or bytes."""
    given: object = key
    if isinstance(given, str):
        try:
            return given.encode()
        except UnicodeEncodeError:
            raise InvalidKey(f"key {key!r} is not valid Unicode text: pass its bytes instead") from None
    if isinstance(given, bytes | bytearray | memoryview):
        return bytes(given)
    raise InvalidKey(f"key {key!r} is of type {type(key).__name__}: give text or bytes")


def listed_keys(keys: Iterable[Key]) -> list[Key]:
    """Return a batch of keys as a list. Raises InvalidKey if given a single key."""
    return list(several("keys", keys, InvalidKey))


def map_keys[Value](keys: list[Key], function: Callable[[bytes], Value]) -> list[Value]:
    """Apply `function` to each key's bytes. Fastest if the keys are all str or all bytes. Raises InvalidKey."""
    try:
        return list(map(function, map(str.encode, keys)))  # type: ignore[arg-type]  # bytes raise TypeError
    except TypeError, UnicodeEncodeError:
        encoded: Iterable[Any] = keys if set(map(type, keys)) == {bytes} else map(key_bytes, keys)
        return list(map(function, encoded))


def _blake2b_64(key: bytes) -> int:
    return int.from_bytes(_blake2b_64_bytes(key), "big")


def _blake2b_64_bytes(key: bytes) -> bytes:
    return hashlib.blake2b(key, digest_size=8).digest()


def _crc32_mixed(key: bytes) -> int:
    # CRC-32 is linear, so similar keys cluster. Mixing spreads its 32 bits over the whole ring.
    return mix(binascii.crc32(key), 0)


HASH_FUNCTIONS: dict[str, HashFunction] = {
    function.name: function
    for function in (
        HashFunction("xxh3_64", xxhash.xxh3_64_intdigest, xxhash.xxh3_64_digest),
        HashFunction("xxh64", xxhash.xxh64_intdigest, xxhash.xxh64_digest),
        HashFunction("blake2b_64", _blake2b_64, _blake2b_64_bytes),
        HashFunction("crc32_mixed", _crc32_mixed),
    )
}
DEFAULT_HASH_FUNCTION = "xxh3_64"
