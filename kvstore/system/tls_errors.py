"""Says why a TLS handshake has failed: a code, the reason, and what to do.

If one side does not accept the certificate of the other, it finds the reason itself, and tells the other side with an
*alert*. So both can say what is wrong.
"""

from __future__ import annotations

import ssl
import time

from kvstore.protocol.errors import Refused
from kvstore.system.certificates import CertificateFiles, time_of

_CLOCKS = "see that the clocks of both machines are right"

_EXPIRED = 10
# OpenSSL's number of a reason (X509_V_ERR_…) -> code, and text about the other side's certificate.
_THEIRS = {
    9: ("certificate_not_valid_yet", f"is not valid yet: {_CLOCKS}"),
    _EXPIRED: (
        "certificate_expired",
        f"has expired: renew it there with `kvstore certs`. If it is still valid, {_CLOCKS}",
    ),
    26: (
        "certificate_wrong_purpose",
        "is not meant for this use: nodes need one from `kvstore certs node`, clients one from `kvstore certs client`",
    ),
}
_NAME_MISMATCHES = (62, 64)  # a host name, an IP address

# The end of an alert's name -> code, and text about our certificate. An alert has fewer reasons than the table above.
_OURS = {
    "CERTIFICATE_EXPIRED": (
        "certificate_expired",
        f"has expired: renew it with `kvstore certs`. If it is still valid, {_CLOCKS}",
    ),
    "UNKNOWN_CA": ("certificate_untrusted", "is not signed by a CA that it trusts: compare the ca.pem of both sides"),
    "BAD_CERTIFICATE": (
        "certificate_refused",
        f"is not valid yet, or does not have the name that it wants: {_CLOCKS}, and look at `kvstore certs show`",
    ),
    "UNSUPPORTED_CERTIFICATE": (
        "certificate_wrong_purpose",
        "is not meant for this use: nodes need one from `kvstore certs node`, clients one from `kvstore certs client`",
    ),
}


def why_failed(error: ssl.SSLError, files: CertificateFiles, host: str | None) -> Refused:
    """Return the error for a failed handshake. `host` is the name that this side wanted to see, if any."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _NAME_MISMATCHES:
            return Refused(
                f"the certificate of the other side does not name {host}: give its node a new one that has it "
                f"(`kvstore certs node NAME --address {host}`), or, if a tunnel or a load balancer "
                "leads to it, add server_name=kvstore to the URL",
                code="certificate_mismatch",
            )
        if error.verify_code == _EXPIRED and _has_only_old_authorities(files.ca):
            return Refused(
                f"the CA in {files.ca} has expired, and so has all that it signed: renew it with `kvstore certs init`, "
                f"and copy ca.pem to every node and client. If it is still valid, {_CLOCKS}",
                code="certificate_expired",
            )
        code, text = _THEIRS.get(
            error.verify_code,
            (
                "certificate_untrusted",
                f"is not signed by a CA in {files.ca} ({error.verify_message}): use the ca.pem that belongs to it",
            ),
        )
        return Refused(f"the certificate of the other side {text}", code=code)
    reason = error.reason or "the connection broke"
    alert = reason.partition("ALERT_")[2]
    if alert in _OURS:
        code, text = _OURS[alert]
        return Refused(f"the other side says that our certificate {files.certificate} {text}", code=code)
    if alert == "CERTIFICATE_REQUIRED":
        return Refused(
            "the other side wants a certificate: `kvstore certs client NAME` makes one", code="certificate_missing"
        )
    return Refused(
        f"no TLS connection ({reason.replace('_', ' ').lower()}): the store needs TLS 1.3, and https at least 1.2",
        code="tls_failed",
    )


def _has_only_old_authorities(path: str) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(path)
        return all(time_of(ca, "notAfter") < time.time() for ca in context.get_ca_certs())
    except (OSError, ValueError):  # somebody is replacing the file, or it is damaged
        return False
