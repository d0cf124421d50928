"""Mask passwords, tokens and keys in what is passed on. Does not import torch."""

from __future__ import annotations

import re
from typing import Any

MASK = "***"
PASSWORD = re.compile(
    r"pass(word|wd|phrase)|secret|credential|authorization|cookie|webhook"
    r"|(^|_)(pass|pwd|auth|sig|signature)$"
)
"""Names of settings whose value is a secret, even if it is a small number."""
TOKEN = re.compile(r"(token|key)s?(_?id)?[_\d]*$")
"""Names of settings whose value is a secret, unless it is a count or an index, as in ``max_tokens``."""
HARMLESS = re.compile(
    r"(^|_)((bos|eos|pad|unk|sep|cls|mask|special|stop)_tokens?"
    r"|(image|input|output|label|target|text|metric|monitor|loss|sort)_keys?)$"
)
"""The special tokens of a tokenizer, and the keys of a batch."""

# A password may hold an unescaped slash. Digits before one are a port.
USER_IN_URL = re.compile(r"(?<=://)([^\s/\"]+|[^\s/:\"]*:(?!\d+/)[^\s@\"]{1,256})(?=@)")
NAME_IN_TEXT = re.compile(r"(?<![\w-])([\w-]+)(?:=|[\"']?: *)(?!//)")
VALUE_IN_TEXT = re.compile(r"\"[^\"]*\"|'[^']*'|(?:Bearer |Basic )?[^\s&;]*")


def mask_settings(settings: Any) -> Any:
    """Return a copy of parsed YAML without its secrets.

    Example:
        >>> mask_settings({"hf_token": "abc", "max_tokens": 512, "url": "mysql://me:abc@db/rows"})
        {'hf_token': '***', 'max_tokens': 512, 'url': 'mysql://***@db/rows'}
    """
    copies: dict[tuple[int, str], Any] = {}  # so that an alias is not expanded

    def mask(value: Any, name: str) -> Any:
        if not isinstance(value, (dict, list, tuple, set)):
            return _mask_scalar(value, name)
        secret_name = name if _is_secret(name) else ""  # it covers everything below
        key = id(value), secret_name
        if key in copies:
            return copies[key]
        if isinstance(value, dict):
            copies[key] = {
                _mask_scalar(inner, ""): mask(each, secret_name or str(inner))
                for inner, each in value.items()
            }
        else:
            copies[key] = [mask(each, secret_name) for each in value]
        return copies[key]

    return mask(settings, "")


def mask_urls(text: str) -> str:
    """Mask the user and the password of each URL in a text."""
    return USER_IN_URL.sub(MASK, text)


def _mask_scalar(value: Any, name: str) -> Any:
    if value is None or value == "" or isinstance(value, bool):
        return value
    if not _is_secret(name):
        return _mask_assignments(mask_urls(value)) if isinstance(value, str) else value
    is_count = re.fullmatch(r"-?\d{1,12}(\.\d+)?", str(value)) is not None
    return value if is_count and not PASSWORD.search(_snake_case(name)) else MASK


def _mask_assignments(text: str) -> str:
    """Mask secrets within a string, such as the query of a URL, a connection string or a header."""
    pieces = []
    end = 0
    for name in NAME_IN_TEXT.finditer(text):
        if name.start() >= end and _is_secret(name[1]):
            value = VALUE_IN_TEXT.match(text, name.end())
            assert value is not None  # it may be empty
            pieces += [text[end : name.end()], MASK]
            end = value.end()
    return "".join([*pieces, text[end:]])


def _is_secret(name: str) -> bool:
    words = _snake_case(name)
    return bool(PASSWORD.search(words) or (TOKEN.search(words) and not HARMLESS.search(words)))


def _snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])|\W", "_", name).lower()
