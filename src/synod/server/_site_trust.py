"""What the certificate of an edge site is good for, and when a rotation of the secret would cut a site off.

    port             on the site's own replica            on any other replica
    ---------------  -----------------------------------  -------------------------------------------------------
    client and HTTP  the instances' login; no operators   counts as no certificate (`Security.login_of`)
    peer                                                  valid while that incarnation is a site of this cell

So a removal has only peer connections to close, and needs no list of revoked certificates.
"""

from collections.abc import Mapping
from typing import Final

from synod.base import Configuration, RemoteProtocolError
from synod.base._internal import is_edge_address, site_name
from synod.certs import SiteId
from synod.core.replica import Departed, Hello

NAMES_SHOWN_MAX: Final = 10


def is_current(site: SiteId, members: Configuration) -> bool:
    """Whether the holder of a certificate is a site among these members."""
    member = members.member(site.id)
    return member is not None and member.incarnation == site.incarnation and is_edge_address(member.address)


def require_current(site: SiteId, hello: Hello, members: Configuration) -> None:
    """Check the hello of a peer that has presented a site's certificate of this cell.

    Raises:
        Departed: the site was removed.
        RemoteProtocolError: the hello names another replica, or this replica does not know the site.
    """
    if (hello.id, hello.incarnation) != (site.id, site.incarnation):
        raise RemoteProtocolError(
            f"replica {hello.id} (incarnation {hello.incarnation}) presented the certificate of the edge site with id "
            f"{site.id} (incarnation {site.incarnation})"
        )
    if is_current(site, members):
        return
    if members.has_left(site.id, site.incarnation):
        raise Departed(f"the edge site with id {site.id} was removed from this cell, and its file is revoked")
    raise RemoteProtocolError(f"the edge site with id {site.id} is not among the members that this replica knows")


def rotation_warnings(members: Configuration, issuers: Mapping[int, tuple[SiteId, str]], newest: str) -> list[str]:
    """Return a warning if a rotation of the secret would cut sites off.

    Args:
        members: of the cell.
        issuers: by id, each site that has connected, and the fingerprint of the secret behind its latest certificate.
        newest: the fingerprint of the new secret; empty outside a rotation.
    """
    renewed = {site.id for site, issuer in issuers.values() if issuer == newest and is_current(site, members)}
    names = [site_name(m.address) for m in members.members if is_edge_address(m.address) and m.id not in renewed]
    if not newest or not names:
        return []
    more = f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else ""
    warning = (
        "the secret is being rotated, and these edge sites have not connected with a file from the new secret: "
        f"{', '.join(names[:NAMES_SHOWN_MAX])}{more}. They are cut off once the machines have SYNOD_SECRET=NEW,OLD. With "
        "that value in your shell, run `synod member add-edge NAME --renew`, and restart each site with its new file"
    )
    return [warning]
