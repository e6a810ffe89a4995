"""The published figures: `python -m bench.figures measure` writes bench/results, and `render` writes the pages from it.

`_parts` lists what is measured. `_results` is the stored format, `_tables` and `_readme` choose the figures, and `_pages` puts
them between the marks of the pages, with the translations of zh.toml. `_plan_costs` writes the costs that `synod plan` assumes.

Measuring needs root and all peers. `make figures` installs the compiled build and the Python packages. On Debian, add:

    apt-get install gcc python3-dev iproute2 nftables zookeeper default-jre-headless etcd-server postgresql redis-server haproxy
    npm install --prefix ~/restate --ignore-scripts @restatedev/restate-server
    export PATH=~/restate/node_modules/.bin:$PATH

Each part runs in a network namespace with only loopback, because Restate contacts GitHub at each start, even with its
telemetry off.

The part `handlers` needs Ray, Dask and Celery in an environment of their own, with Python 3.14. `make figures` creates it in
build/peers, and the variable BENCH_PEERS names another directory.
"""
