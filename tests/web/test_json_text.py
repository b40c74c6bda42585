import asyncio
import json
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.web import json_text
from broker.web.json_text import JsonError, JsonReader, LongValue, is_json, parse, split_object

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


async def read_whole(text):
    reader = JsonReader(text.encode())
    value = await reader.read_object("ab") if reader.peek() == "{" else await reader.read_value()
    reader.expect_end()
    return value


def verdict(text):
    try:
        parse(text)
    except JsonError:
        return False
    return True


@pytest.mark.parametrize("piece", [1, 2, 3, 5, 8, 13])
def test_long_text_is_judged_like_a_short_one(monkeypatch, piece):
    original = r'{"a":[1,{"x,\"":[[],{}],"":"\\"},"]\ud83d\ude00,"], "b" : [ 1.5e3 , null ]}'
    texts = [
        original[:index] + inserted + original[index + removed :]
        for index in range(len(original) + 1)
        for inserted in ["", *'{}[],:"\\0 ']
        for removed in (0, 1)
    ]
    texts += [f"{'[1,' * depth}1{']' * depth}" for depth in (128, 129)]
    texts += [f'{{"a":{"[" * depth}{"]" * depth}}}' for depth in (127, 128)]
    texts += ["[1,NaN,1]", "[1,1e999,1]", "[]" * 2000, '["' + "x," * 50]
    expected = [(is_json(text), verdict(text)) for text in texts]
    monkeypatch.setattr(json_text, "PIECE_CHARACTERS", piece)

    async def check():
        for text, (is_valid, is_accepted) in zip(texts, expected, strict=True):
            assert is_json(text) == is_valid, text
            if not is_accepted:
                with pytest.raises(JsonError):
                    await read_whole(text)
            elif isinstance(value := await read_whole(text), dict):
                for name in json.loads(text).keys() & {"a", "b"}:
                    member = value[name]
                    decoded = json.loads(member.text) if isinstance(member, LongValue) else member
                    assert decoded == json.loads(text)[name]

    asyncio.run(check())


def test_long_text_is_checked_without_decoding_all_of_it():
    text = "[" + "{}," * 300_000 + "{}]"
    tracemalloc.start()
    try:
        assert is_json(text)
        assert tracemalloc.get_traced_memory()[1] < 6_000_000
    finally:
        tracemalloc.stop()
