"""Translates OpenSSL's handshake errors into messages that state the problem and how to fix it."""

import ssl
from typing import Final

EXPIRED: Final = 10
NOT_YET_VALID: Final = 9
WRONG_USAGE: Final = 26
WRONG_NAME: Final = frozenset({62, 64})
"""`X509_V_ERR_…` of OpenSSL's x509_vfy.h: a host name and an IP address that do not match."""
UNKNOWN_CA: Final = frozenset({2, 7, 18, 19, 20, 21})
"""No issuer, a bad signature, a certificate signed by itself, at either end of the chain."""

RENEW_JOINED: Final = "If the cell uses --join, issue the new certificate with `synod certs user NAME`"
"""Such a cell has no use for `synod certs renew`, and only the certificates of its users expire."""

_MEND_CA: Final = (
    "If the cell uses --join, give both sides the same SYNOD_SECRET. Otherwise, copy the cell's ca.pem to both"
)

_REFUSED: Final = {
    "ALERT_UNKNOWN_CA": "{peer} rejects our certificate, because its ca.pem did not sign it. " + _MEND_CA,
    "ALERT_CERTIFICATE_EXPIRED": "{peer} rejects our certificate because of its dates, but it is valid here. Compare the two machines' clocks",
    # OpenSSL sends this one for a certificate that is not valid yet, and for very little else.
    "ALERT_BAD_CERTIFICATE": "{peer} rejects our certificate, most likely because its clock is behind. Compare the two machines' clocks",
    "ALERT_UNSUPPORTED_CERTIFICATE": "{peer} rejects our certificate, because it was issued for another purpose. Issue certificates for replicas with "
    "`synod certs replica`, and for clients with `synod certs user`",
    "ALERT_CERTIFICATE_REQUIRED": "{peer} requires a certificate, and we did not present one. Set `cert` and `key` in the configuration on this "
    "machine",
    "ALERT_PROTOCOL_VERSION": "{peer} does not accept our version of TLS. Replicas need TLS 1.3, and clients need 1.2 or 1.3",
}
"""Alerts of the other side, by the end of their name in OpenSSL."""

_SEEN: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "{peer} presented no certificate, but one is required. Set `cert` and `key` in its configuration",
    "UNSUPPORTED_PROTOCOL": "{peer} uses a version of TLS that is too old. Replicas need TLS 1.3, and clients need 1.2 or 1.3",
}

_PLAIN: Final = frozenset(
    {"HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE", "UNKNOWN_PROTOCOL", "WRONG_VERSION_NUMBER"}
)
"""Errors of OpenSSL when the other side does not use TLS. Which one it is depends on the version and on the first
bytes."""


_MEND_PLAIN: Final = "add `tls` to its config, or remove `ca` from client.toml and unset SYNOD_SECRET"


def explain(error: Exception, *, peer: str) -> str:
    """Explain a failed handshake in a sentence.

    Args:
        error: the exception of the handshake.
        peer: name of the other side for the reader: "replica 3", "the client at 10.0.0.9".
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return _unverified(error, peer)
    reason = (getattr(error, "reason", None) or "") if isinstance(error, ssl.SSLError) else ""
    if reason in _PLAIN:
        return f"{peer} does not use TLS; {_MEND_PLAIN}"
    if reason in _SEEN:
        return _SEEN[reason].format(peer=peer)
    for end, sentence in _REFUSED.items():
        if reason.endswith(end):
            return sentence.format(peer=peer)
    if isinstance(error, ssl.SSLEOFError | ConnectionError | EOFError):
        return (
            f"{peer} closed the connection during the TLS handshake. If it does not use TLS, {_MEND_PLAIN}. "
            "Otherwise, see its log"
        )
    return f"the TLS handshake with {peer} failed: {error or type(error).__name__}"


def _unverified(error: ssl.SSLCertVerificationError, peer: str) -> str:
    code = error.verify_code
    if code in UNKNOWN_CA:
        return f"{peer} has a certificate that ca.pem did not sign. {_MEND_CA}"
    if code == EXPIRED:
        return (
            f"{peer} has a certificate that has expired. Run `synod certs renew` on the machine with the CA, and "
            f"install the new file. {RENEW_JOINED}. If this machine's clock is wrong, correct the clock instead"
        )
    if code == NOT_YET_VALID:
        return f"{peer} has a certificate that is not valid yet. Compare the two machines' clocks"
    if code == WRONG_USAGE:
        return (
            f"{peer} has a certificate that was issued for another purpose. Issue certificates for replicas with "
            "`synod certs replica`, and for clients with `synod certs user`"
        )
    if code in WRONG_NAME:
        return (
            f"{peer} has a certificate for another name ({error.verify_message.rstrip('.')}). If the cell uses "
            "--join, connect to the names exactly as --join lists them. Where they do not resolve, add a DNS search "
            "domain or entries in /etc/hosts. For a cell from `synod init`, connect to a name in the certificate, "
            "or add this name with `synod certs replica --name`. If the certificate belongs to another replica, "
            "install each machine's own file"
        )
    return f"{peer} has a certificate that cannot be used: {error.verify_message}"
