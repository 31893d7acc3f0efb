"""`posting-engine chaos --break`: the cluster of an `up` on this machine, as `chaos.fault_injection` breaks and
mends it."""
