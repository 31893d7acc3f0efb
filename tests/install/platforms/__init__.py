"""Long tests on other platforms: containers, Kubernetes, Windows and the newest Python."""
