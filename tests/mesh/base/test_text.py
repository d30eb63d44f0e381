"""Decoding text files in the encodings that editors and shells write."""

import codecs

import pytest

from kvmesh.base.text import decode_text

TEXT = 'name = "büro"\n'


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.encode(),
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
    ],
)
def test_text_encoding_is_detected(data: bytes):
    assert decode_text(data) == TEXT


def test_legacy_code_page_is_rejected_with_the_line_number():
    with pytest.raises(ValueError, match="line 2 is not utf-8 text: save the file as UTF-8"):
        decode_text(b"# settings\n" + TEXT.encode("cp1252"))
