"""Breaks a cluster in every way that it has to survive, one replica of a group at a time, and mends what it broke.

breaker.py      what is broken when: shifting mixtures, and quiet in between
processes.py    kills and freezes processes, or runs the tester's own commands
folders.py      empties data folders, and flips bits in them
machines.py     machines of their own for processes, whose network can be cut
bad_machine.py  disks and clocks that fail at a word
"""
