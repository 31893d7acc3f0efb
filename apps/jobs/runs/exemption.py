"""Exempts the bank's own postings, such as fees and interest, from customers' velocity limits."""

from apps.jobs.runs.client import with_client
from apps.jobs.runs.runner import JobPostings
from apps.jobs.transfers import find_limited_account, may_exempt, with_exemption
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.output import print_note
from operations.common.values import id_text
from postingengine.v1.admin_service_pb2 import ReadDaysRequest


def apply_limit_exemption(server: Server, postings: JobPostings) -> JobPostings:
    """Return a job's transfers with the LIMIT_EXEMPT flag, which exempts them from customers' velocity limits.

    Without the `force` role, the transfers get no flag, and `EngineStopped` is raised if a limit would count them. If
    the cluster is not fully upgraded, print a warning and leave the transfers subject to limits. That check comes
    before the first posting, because a transfer that only one of its two groups accepts would hold the money.
    """
    if not len(postings.rows):
        return postings
    is_exempt = server.call(server.admin.ReadDays, ReadDaysRequest()).days.supports_limit_exempt
    if not is_exempt:
        obstacle = "not all routers and replicas are known to be upgraded"
        print_note(f"warning: customers' limits will check and count these postings, because {obstacle}")
    elif not with_client(server, lambda client: may_exempt(client, postings.rows)):
        is_exempt = False
        if account := with_client(server, lambda client: find_limited_account(client, postings.rows)):
            message = f"this run posted nothing, because it would use up the limits of account {id_text(account)}"
            raise EngineStopped(ExitCode.REFUSED, f"{message}: grant the role force, which exempts the job's postings")
    rows = with_client(server, lambda client: with_exemption(client, postings.rows, is_exempt=is_exempt))
    return postings._replace(rows=rows)
