"""Compares the present interface with that of a release."""


def breaking_changes(old, new):
    for part in ("value", "async"):
        if part in old and old[part] != new.get(part):
            yield f"{part} changed"
    for part in ("members", "bases"):
        yield from (f"lost {name}" for name in old.get(part, ()) if name not in new.get(part, ()))
    if "positional" not in old:
        return
    positional = new.get("positional", [])
    unmatched = positional + new.get("keyword", [])
    for index, parameter in enumerate(old["positional"] + old["keyword"]):
        candidates = positional[index : index + 1] if index < len(old["positional"]) else unmatched
        matches = [each for each in candidates if parameter in (each, each.partition("=")[0])]
        if matches:
            unmatched.remove(matches[0])
        else:
            yield f"parameter {parameter} changed"
    yield from (f"requires {each}" for each in unmatched if "=" not in each and "*" not in each)
