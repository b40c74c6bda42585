"""The cache that limits its entries and the length of its keys."""

from broker.runtime.bounded import BoundedCache


def test_full_cache_starts_again_with_the_new_entry():
    cache = BoundedCache(2)
    assert [cache.store(key, key * 10) for key in (1, 2)] == [10, 20]
    assert cache == {1: 10, 2: 20}
    cache.store(3, 30)
    assert cache == {3: 30}


def test_replacing_a_value_keeps_the_other_entries():
    cache = BoundedCache(2)
    for key, value in (("a", 1), ("b", 2), ("a", 3)):
        cache.store(key, value)
    assert cache == {"a": 3, "b": 2}


def test_long_key_is_not_cached_and_evicts_nothing():
    cache = BoundedCache(1, max_key_length=3)
    cache.store("abc", 1)
    assert cache.store("abcd", 2) == 2
    assert cache == {"abc": 1}


def test_subclass_computes_a_value_once():
    computed = []

    class Lengths(BoundedCache):
        def __missing__(self, key):
            computed.append(key)
            return self.store(key, len(key))

    lengths = Lengths(10, 3)
    assert [lengths[key] for key in ("ab", "ab", "long", "long")] == [2, 2, 4, 4]
    assert computed == ["ab", "long", "long"]
