"""Exempts the bank's own postings, such as fees and interest, from customers' velocity limits."""

from apps.jobs.runs.client import with_client
from apps.jobs.runs.runner import JobPostings
from apps.jobs.transfers import find_limited_account, may_exempt, with_exemption
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.values import id_text


def apply_limit_exemption(server: Server, postings: JobPostings) -> JobPostings:
    """Return a job's transfers with the LIMIT_EXEMPT flag, which exempts them from customers' velocity limits.

    Without the `force` role, the transfers get no flag, and `EngineStopped` is raised if a limit would count them.
    """
    if not len(postings.rows):
        return postings
    is_exempt = with_client(server, lambda client: may_exempt(client, postings.rows))
    if not is_exempt and (account := with_client(server, lambda client: find_limited_account(client, postings.rows))):
        message = f"this run posted nothing, because it would use up the limits of account {id_text(account)}"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: grant the role force, which exempts the job's postings")
    rows = with_client(server, lambda client: with_exemption(client, postings.rows, is_exempt=is_exempt))
    return postings._replace(rows=rows)
