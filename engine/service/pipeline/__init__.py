"""The pipeline that takes every write through a group's leader. Start reading at `leader`."""
