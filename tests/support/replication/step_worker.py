"""A log worker that runs a job only when the test tells it to."""

from collections import deque

from engine.replication.worker import DiskJob, ImmediateWorker, JobCallback


class StepWorker(ImmediateWorker):
    """A worker that queues submitted jobs until `step` is called."""

    def __init__(self) -> None:
        """Start with an empty job queue."""
        super().__init__()
        self.jobs: deque[tuple[DiskJob, JobCallback]] = deque()

    def submit(self, job: DiskJob, done: JobCallback, *, brief: bool = False) -> None:
        """Queue a job without running it."""
        self.jobs.append((job, done))

    def is_ready_for_inline_job(self) -> bool:
        """Return whether no job is queued."""
        return not self.jobs

    def step(self) -> None:
        """Run the oldest job, if any, and report its completion."""
        if self.jobs:
            super().submit(*self.jobs.popleft())

    def run_all(self) -> None:
        """Run jobs and callbacks until none is left."""
        while self.jobs or self._deferred:
            self.step()
            self.run_soon()

    def wait(self) -> None:
        """Run all queued jobs."""
        while self.jobs:
            self.step()
