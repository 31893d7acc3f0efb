"""The TLS settings for connections to other systems, such as an identity provider or a webhook's receiver."""

import ssl


def create_outgoing_context() -> ssl.SSLContext:
    """Return a context that verifies a server's name and chain against the host's authorities, or `SSL_CERT_FILE`.

    Python's strict mode is off, because it rejects an authority that `openssl req -x509` has made with its defaults.
    """
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
