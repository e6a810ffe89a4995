"""Runs the manual's commands from a domain name to HTTPS, against Pebble: `python deploy_https.py DIRECTORY`, as root.

The commands run unchanged, in namespaces with only loopback and a private /etc and /var. `sudo`, `apt-get` and `systemctl` are
stand-ins. The last one takes its commands from the shipped unit, but runs them as root.
"""

import contextlib
import json
import os
import pwd
import re
import socket
import ssl
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx

from _certificates import replica_files
from _docs import ROOT, page
from _waiting import PATIENCE_S, wait_for
from tools.proxy.proxy_parts import STREAM, Site
from tools.runner.runner_process import refuses

SYSTEMCTL = """
MAINPID=$(cat /var/proxy.pid 2>/dev/null)
[ $1 = reload ] && MAINPID=$MAINPID exec {ExecReload}
[ -z "$MAINPID" ] || kill $MAINPID
flock /var/proxy.lock true
OPTIONS=$(sed -n s/^OPTIONS=//p {EnvironmentFile})
flock --no-fork /var/proxy.lock {ExecStart} >>/var/proxy.log 2>&1 &
echo $! >/var/proxy.pid
"""


def shell(commands: str) -> None:
    subprocess.run(["sh", "-exc", commands], stdin=subprocess.DEVNULL, check=True)


def isolate(directory: Path) -> None:
    """Make the machine that the steps for systemd leave behind."""
    shell(f"""
        ip link set lo up
        mount -t tmpfs none {directory}
        cd {directory}
        mkdir upper work bin
        mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work none /etc
        mount -t tmpfs none /etc/letsencrypt
        mount -t tmpfs none /var
        echo 127.0.0.1 localhost shop.example >/etc/hosts
        useradd --system shop-proxy
        mkdir -m 755 /etc/shop-proxy
    """)
    unit = (ROOT / "deploy" / "proxy" / "shop-proxy.service").read_text()
    unit = unit.replace("/opt/synod/bin/synod", f"{sys.executable} -m synod")
    systemctl = SYSTEMCTL.format_map(dict(re.findall(r"^(\w+)=-?(.*)", unit, re.MULTILINE)))
    for name, script in {"sudo": 'exec "$@"', "apt-get": "command -v $2", "systemctl": systemctl}.items():
        (directory / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / "bin" / name).chmod(0o755)
    os.environ.update(PATH=f"{directory}/bin:{os.environ['PATH']}", no_proxy="*")


def start_pebble(stack: contextlib.ExitStack, directory: Path) -> str:
    """Make Pebble certbot's certificate authority, and return its root certificate."""
    files = replica_files(directory)
    settings = {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000", "httpPort": 80}
    settings |= {"certificate": str(files.cert), "privateKey": str(files.key)}
    (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))
    # A reused authorization would let the renewal skip its challenge.
    os.environ.update(PEBBLE_VA_NOSLEEP="1", PEBBLE_WFE_NONCEREJECT="0", PEBBLE_AUTHZREUSE="0")
    os.environ["REQUESTS_CA_BUNDLE"] = str(files.ca)
    stack.callback(stack.enter_context(subprocess.Popen(["pebble", "-config", directory / "pebble.json"])).kill)
    answers = ("agree-tos", "register-unsafely-without-email", "no-random-sleep-on-renew")
    lines = ["server = https://localhost:14000/dir", *(f"{name} = true" for name in answers)]
    Path("/etc/letsencrypt/cli.ini").write_text("\n".join(lines))
    wait_for(lambda: not refuses(14000) and not refuses(15000), "Pebble")
    return httpx.get("https://localhost:15000/roots/0", verify=ssl.create_default_context(cafile=files.ca)).text


def can_read_key(user: str) -> bool:
    return (
        subprocess.call(
            ["test", "-r", "/etc/shop-proxy/privkey.pem"], user=user, group=pwd.getpwnam(user).pw_gid, extra_groups=[]
        )
        == 0
    )


def follow_the_recipe(stack: contextlib.ExitStack, directory: Path) -> None:
    section = page("operations/proxy").partition("## Serve HTTPS")[2].partition("\n## ")[0]
    prepare, obtain, serve, renew = map(textwrap.dedent, re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    root, site = start_pebble(stack, directory), Site(stack, directory)
    machine = site.machine()
    os.environ["SYNOD_CELL"] = site.hosts
    stack.callback(shell, "cat /var/proxy.log; kill -KILL $(cat /var/proxy.pid)")

    def visitor(**options) -> httpx.Client:
        tls = ssl.create_default_context(cadata=root)
        return stack.enter_context(
            httpx.Client(base_url="https://shop.example", verify=tls, timeout=PATIENCE_S, **options)
        )

    def serial_number() -> str:
        tls = ssl.create_default_context(cadata=root)
        with tls.wrap_socket(socket.create_connection(("shop.example", 443)), server_hostname="shop.example") as link:
            return link.getpeercert()["serialNumber"]

    shell(prepare)
    wait_for(lambda: not refuses(80) and visitor().get("http://shop.example").is_success)
    shell(obtain)
    assert (can_read_key("shop-proxy"), can_read_key("nobody")) == (True, False)
    shell(serve.replace(" --cert ", " --http2 --cert "))  # the renewal must spare HTTP/2 callers, with any HAProxy
    wait_for(lambda: not refuses(80))
    response = visitor(follow_redirects=True).post("http://shop.example/cart?item=7")
    assert (response.url, response.text) == ("https://shop.example/cart?item=7", machine.address)

    def renewal() -> None:
        first = serial_number()
        shell(renew)
        wait_for(lambda: serial_number() != first and "reloaded the" in Path("/var/proxy.log").read_text())

    streams = [stack.enter_context(visitor(http2=h2).stream("GET", "/stream", headers=STREAM)) for h2 in (False, True)]
    assert [stream.http_version == "HTTP/2" for stream in streams] == [False, True]
    writers = [visitor(), visitor(http2=True), visitor(headers={"Connection": "close"})]
    renewing = stack.enter_context(ThreadPoolExecutor()).submit(renewal)
    while not renewing.done():
        for writer in writers:
            writer.post("/").raise_for_status()
    renewing.result()
    for writer in writers:
        writer.post("/").raise_for_status()
    machine.finish.set()
    assert [stream.read().decode() for stream in streams] == 2 * [machine.address]
    print("renewed without a failed request")


if __name__ == "__main__":
    if sys.argv[2:] != ["in-namespaces"]:
        os.execvp("unshare", ["unshare", "--mount", "--net", sys.executable, *sys.argv, "in-namespaces"])
    isolate(Path(sys.argv[1]))
    with contextlib.ExitStack() as cleanup:
        follow_the_recipe(cleanup, Path(sys.argv[1]))
