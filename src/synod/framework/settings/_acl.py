"""ACLs for the znodes below the settings, such as the history. Znodes do not inherit their parent's ACL."""

from synod.client import ACL, PERM_ALL, PERM_WRITE, Cell

MASK = ":x"
"""The end of a name and token in an access list that is shown to a client without the right to change it."""


async def child_acl(cell: Cell, path: str, permission: int, more: int) -> list[ACL]:
    """Return the access list of the settings, for a znode below them.

    Args:
        cell: a started client.
        path: of the settings.
        permission: one that the settings give.
        more: what its holders may do below as well.
    """
    given, _ = await cell.get_acl(path)
    shown = [one for one in given if not (one.scheme == "digest" and one.id.endswith(MASK))]
    found = [one._replace(perms=one.perms | more) if one.perms & permission else one for one in shown]
    if len(shown) < len(given) and not any(one.perms & PERM_WRITE for one in found):
        found.append(ACL(PERM_ALL, "auth", ""))  # this client, which has one of the hidden identities
    return found
