import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.web.json_text import JsonError, is_json, parse, split_object

TEXT = st.text('a"\\[]{}:, \n\0é😀')
VALUES = st.recursive(
    st.none() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner),
    max_leaves=5,
)


@given(st.dictionaries(TEXT, VALUES), st.sampled_from([None, 1]), st.booleans())
def test_round_trip(value, indent, ascii_only):
    text = json.dumps(value, indent=indent, ensure_ascii=ascii_only)
    assert is_json(text)
    assert parse(text.encode("utf-8-sig")) == value
    assert {key: json.loads(raw) for key, raw in split_object(text).items()} == value


def test_every_small_edit_is_judged_as_the_standard_library_does():
    original = r'{"a":12,"\u0062\"":"x","a":[1.5e3,{}], "":"\\"}'
    for index in range(len(original) + 1):
        for inserted in ["", *'{}[],:"\\01.e- \n\0\x0c٣']:
            for removed in (0, 1):
                text = original[:index] + inserted + original[index + removed :]
                try:
                    expected = json.loads(text)
                except ValueError:
                    with pytest.raises(JsonError):
                        split_object(text)
                else:
                    assert {key: json.loads(raw) for key, raw in split_object(text).items()} == expected


@pytest.mark.parametrize("prefix", ['""', r'"\\"', r'"\"]]]"', '"[[["'])
def test_depth_limit_ignores_strings(prefix):
    assert is_json(f"[{prefix},[],{'[' * 127}{']' * 128}")
    assert not is_json(f"[{prefix},[],{'[' * 128}{']' * 129}")


def test_refusals_name_their_cause():
    cases = {
        "NaN": "NaN",
        "1e999": "too large",
        "9" * 101: "digits",
        r'{"\udc00":1}': "surrogate",
        b'"\xff"': "utf-8",
        "[" * 10**6: "nested",
    }
    for text, cause in cases.items():
        with pytest.raises(JsonError, match=cause):
            parse(text)
    with pytest.raises(JsonError, match="members"):
        split_object(json.dumps(dict.fromkeys(range(1001))))
