"""Write the directory `patroni`, which becomes /etc/patroni on every database server.

    python3 prepare.py patroni.toml db1 db2

The first argument is the file from `synod user add patroni`, and the others are the servers' host names. Include the
names of servers that you may add later. The servers share one self-signed certificate, which is valid for ten years.

After `synod user renew patroni`, run this again, copy the directory, and restart Patroni on one server at a time. An
existing certificate and an existing patroni.yml are kept.
"""

import argparse
import ipaddress
import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path


def read_login(path: Path) -> dict[str, str]:
    """Return the login in a client config file. Exit unless it is the user's that the ACL in patroni.yml names."""
    try:
        login = tomllib.loads(path.read_text())
    except (OSError, ValueError) as error:
        sys.exit(f"cannot read {path}: {error}")
    if login.get("user") != "patroni" or not {"cell", "token", "ca"} <= set(login):
        sys.exit(f"{path} is not the login of the user patroni. Run `synod user add patroni --below /patroni`.")
    return login


def alternative_name(host: str) -> str:
    """Return the entry of a certificate for a host name or an address."""
    try:
        return f"IP:{ipaddress.ip_address(host)}"
    except ValueError:
        return f"DNS:{host}"


def ensure_certificate(certificate: Path, hosts: list[str]) -> None:
    """Create the servers' certificate and key. Exit if there is a certificate that lacks one of the hosts."""
    if not certificate.exists():
        create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=patroni"
        names = "subjectAltName=" + ",".join(map(alternative_name, hosts))
        files = ["-keyout", str(certificate.with_suffix(".key")), "-out", str(certificate)]
        subprocess.run([*create.split(), "-addext", names, *files], check=True)
    for host in hosts:
        option = "-verify_ip" if alternative_name(host).startswith("IP:") else "-verify_hostname"
        verify = ["openssl", "verify", "-CAfile", str(certificate), option, host, str(certificate)]
        if subprocess.run(verify, capture_output=True, check=False).returncode:
            sys.exit(
                f"{certificate} is not valid for {host}. Nothing was changed. Delete it to get a new certificate, "
                "which all servers and the service then need at the same time."
            )


def main() -> None:
    """Write the directory."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("login", type=Path)
    parser.add_argument("hosts", nargs="+")
    arguments = parser.parse_args()
    login = read_login(arguments.login)

    os.umask(0o077)
    directory = Path("patroni")
    directory.mkdir(exist_ok=True)
    ensure_certificate(directory / "db.crt", arguments.hosts)
    if not (directory / "patroni.yml").exists():
        (directory / "patroni.yml").write_text(Path(__file__).with_name("patroni.yml").read_text())
    # Patroni can write only x509 ACLs. With that scheme, the token proves the identity x509:user=patroni.
    cell = {"zookeeper": {"hosts": login["cell"], "auth_data": {"x509": f"patroni:{login['token']}"}}}
    (directory / "cell.yml").write_text(json.dumps(cell, indent=2) + "\n")  # JSON is YAML
    (directory / "cell-ca.pem").write_text(login["ca"])
    sys.stderr.write(f"Copy {directory}/ to /etc/patroni on each server. cell.yml and db.key are secret.\n")


if __name__ == "__main__":
    main()
