"""Code that depends on the operating system: files, memory, processes, threads and the clock."""
