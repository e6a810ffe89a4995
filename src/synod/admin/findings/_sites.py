"""Findings about edge sites.

The cell never depends on a site, so these findings are notes. They are warnings only at the site itself. Each finding names
all sites in one state, because one outage can affect a hundred of them.
"""

from collections.abc import Iterator
from typing import Final

from synod.admin import SiteStatus, site_age, site_state, sites_of

from ._finding import Finding, Level, Sentence, quoted
from ._members import CellView, listed

NAMES_MAX: Final = 5


def edge_sites(cell: CellView) -> Iterator[Finding]:
    """Yield the sites that are not online."""
    level: Level = "warning" if cell.is_edge_site else "note"
    by_state: dict[str, list[SiteStatus]] = {}
    for site in sites_of(cell.statuses):
        by_state.setdefault(site_state(site), []).append(site)
    if sites := by_state.get("rejected"):
        yield Finding(
            level,
            "site-rejected",
            "",
            ["Rejected by the cell: edge site {0}", _names(sites)],
            [*(quoted(f"{site['name']}: {site['rejected']}") for site in sites[:NAMES_MAX]), _oldest(sites)],
            [
                ["If the site's version is too old, upgrade synod there."],
                [
                    "If it has lost its disk, or the cell was restored, remove the site and add it again. See {0}.",
                    "docs/operations/edge-sites.md",
                ],
            ],
        )
    if sites := by_state.get("offline"):
        yield Finding(
            level,
            "site-offline",
            "",
            ["Offline: edge site {0}", _names(sites)],
            [["A site that is offline refuses writes, and serves old data for a limited time."], _oldest(sites)],
            [
                ["Check the site's machine, and its link to the cell's peer port. It then catches up by itself."],
                ["If the site is gone for good, run `synod member remove NAME`."],
            ],
        )
    if sites := by_state.get("behind"):
        yield Finding(
            level,
            "site-behind",
            "",
            ["Connected, but behind: edge site {0}", _names(sites)],
            [_oldest(sites)],
            [["A site catches up by itself. If its age keeps growing, check its link, disk and CPU."]],
        )
    if sites := by_state.get("never connected"):
        yield Finding(
            level,
            "site-never-connected",
            "",
            ["Never connected: edge site {0}", _names(sites)],
            advice=[["Start `synod run --edge NAME.edge` at the site, and let it reach the cell's peer port."]],
        )


def _names(sites: list[SiteStatus]) -> str:
    more = len(sites) - NAMES_MAX
    return listed(site["name"] for site in sites[:NAMES_MAX]) + (f" (+{more})" if more > 0 else "")


def _oldest(sites: list[SiteStatus]) -> Sentence:
    if any(site["age_ms"] is None for site in sites):
        return ["The age of the data is unknown."]
    return ["The data is up to {0} old.", site_age(max(sites, key=lambda site: site["age_ms"] or 0))]
