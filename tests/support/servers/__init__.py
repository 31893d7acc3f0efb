"""Third-party servers and stand-ins that tests run on the loopback interface."""
