"""Generates test certificates with the openssl tool."""

import subprocess
from pathlib import Path


def certificate(folder: Path, name: str) -> tuple[str, str]:
    """Create a self-signed certificate for `name` and 127.0.0.1, and return the certificate and key paths."""
    key, cert = folder / f"{name}.key", folder / f"{name}.crt"
    asked = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={name}"
    subject = f"subjectAltName=DNS:{name},IP:127.0.0.1"
    command = ["openssl", *asked.split(), "-addext", subject, "-keyout", str(key), "-out", str(cert)]
    subprocess.run(command, check=True, capture_output=True)
    return str(cert), str(key)
