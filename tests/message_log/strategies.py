"""Generates the properties of logged messages."""

from __future__ import annotations

from hypothesis import strategies as st

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=40)
topics = st.one_of(
    texts.filter(bool),
    st.sampled_from(['"', "\\", "a\nb", "a\u2028b", "\U0001f600/x", "\x7f", "ü" * 32767, "t" * 65535]),
)
properties = st.fixed_dictionaries(
    {},
    optional={
        "payload_format_indicator": st.integers(0, 1),
        "content_type": texts,
        "response_topic": topics,
        "correlation_data": st.binary(max_size=40),
        "user_property": st.lists(st.tuples(texts, texts), min_size=1, max_size=4),
        "message_expiry_interval": st.integers(0, 2**32 - 1),
    },
)
