"""ZooKeeper's format for the limits and the usage of a quota, such as `count=-1,bytes=-1=;countHardLimit=1000`."""


def limits_in(value: bytes | None) -> dict[bytes, int]:
    """The limits that a value names. Below 0 means none; what is no number is left out."""
    found: dict[bytes, int] = {}
    for pair in (value or b"").replace(b";", b",").split(b","):
        name, _, number = pair.partition(b"=")
        number = number.rstrip(b"=")  # ZooKeeper puts one more before the limits that its first versions did not know
        if number.removeprefix(b"-").isdigit() and len(number) < 20:
            found[name] = int(number)
    return found
