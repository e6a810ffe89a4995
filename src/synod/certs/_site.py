"""What the certificate of an edge site says about its holder.

The ids of removed sites are used again, so the certificate also names the incarnation. It lacks the URI of `replica_uri`,
so no version of synod takes it for another replica's, and versions without edge sites refuse it as a peer.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

_URI: Final = re.compile(r"synod://([0-9a-f]+)/site/([0-9]+)/([0-9]+)")


@dataclass(frozen=True, slots=True)
class SiteId:
    """One incarnation of one member of one cell."""

    cell_id: str
    id: int
    incarnation: int

    @property
    def uri(self) -> str:
        """The URI in the site's certificate."""
        return f"synod://{self.cell_id}/site/{self.id}/{self.incarnation}"


def site_in(names: Iterable[str]) -> SiteId | None:
    """Return the site that the URIs of a certificate name, in whichever cell; None for any other certificate."""
    for name in names:
        if found := _URI.fullmatch(name):
            return SiteId(found[1], int(found[2]), int(found[3]))
    return None
