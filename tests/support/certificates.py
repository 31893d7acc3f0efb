"""Certificates for tests, made by the openssl tool."""

import subprocess
from pathlib import Path


def certificate(folder: Path, name: str) -> tuple[str, str]:
    """A self-signed certificate and key for `name` on this machine."""
    key, cert = folder / f"{name}.key", folder / f"{name}.crt"
    asked = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={name}"
    subject = f"subjectAltName=DNS:{name},IP:127.0.0.1"
    command = ["openssl", *asked.split(), "-addext", subject, "-keyout", str(key), "-out", str(cert)]
    subprocess.run(command, check=True, capture_output=True)
    return str(cert), str(key)
