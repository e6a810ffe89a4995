"""What a process pays for the copy that answers its queries.

    python -m bench.loading --records 100000 [--python .venv/bin/python --python OTHER_RELEASE/bin/python]

A cell of one replica gets a table with a unique field and two indexes, and a second table of 50 records. An instance of `_shop`
starts and queries the large table. A script counts only the small table. The figures per record are the difference to the same
runs without the large table. All times are CPU times, and each figure is the lowest of `--turns` runs.

Each `--python` is an interpreter with a release of synod and pydantic. They take turns on the same cell. Linux only.
"""
