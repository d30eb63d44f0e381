"""Decodes the files that users write: settings, keys, namespaces, prompts. Editors and shells save them in several
encodings.

UTF-8, UTF-16 and UTF-32 are recognized, with or without a byte-order mark. Legacy code pages are refused, because a
file does not say which one it uses.
"""

from __future__ import annotations

import json
from typing import Final

BINARY_FORMATS: Final = {
    b"\x1f\x8b": "compressed with gzip: unpack it",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: unpack it",
    b"\xfd7zXZ": "compressed with xz: unpack it",
    b"BZh91AY": "compressed with bzip2: unpack it",
    b"PK\x03\x04": "a ZIP archive or an Office document: extract its text",
    b"%PDF-": "a PDF: extract its text, for example with pdftotext",
    b"PAR1\x15": "a Parquet file: export it as JSON lines",
}
"""What to tell the user about each binary format, by its magic bytes."""


def decode_text(data: bytes) -> str:
    """The text of a file, without its byte-order mark. Raises `ValueError` with a message that tells the user what to
    do."""
    for magic, advice in BINARY_FORMATS.items():
        if data.startswith(magic):
            raise ValueError(f"it is {advice}")

    encoding = json.detect_encoding(data)  # by the byte-order mark, or by the zero bytes of the first characters
    try:
        return data.decode(encoding).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not {encoding.removesuffix('-sig')} text: save the file as UTF-8") from None
