// Refuses a server before release 0.4.0, because such a server ignores the fields that it does not know.

import { status } from "@grpc/grpc-js";

import { clientStatus, Fault } from "./faults.js";

/** The fields of requests that an old server may ignore. */
interface Request {
  newestFirst?: boolean;
  entries?: boolean;
  onlyRefusals?: boolean;
  owners?: readonly string[];
  flags?: readonly unknown[];
  caller?: string;
  annotations?: object;
}

/** The fields of responses that show the server's release. Each method has some of them. */
interface Response {
  results: { answer?: string; knowsOwners: boolean }[];
  accounts: { state?: { account: { owner: string } } | null }[];
  transfers: { annotationsVersion: number }[];
  entries: unknown;
  knowsBooks: boolean;
  isNewestFirst: boolean;
  isFilteredByOwner: boolean;
  hasOnlyRefusals: boolean;
  isAuditSearch: boolean;
}

/** Throws a `Fault` if a response shows that the server is too old. */
export function refuseOldServer(method: string, request: object, response: object): void {
  if (isTooOld(method, request, response as Response)) {
    const message =
      "the server runs a release before 0.4.0, and may have applied this request without its newer fields:" +
      " upgrade the servers, and then check any account that the request has changed";
    // The outcome is not reported as unknown, because a retry cannot help.
    throw new Fault({ ...clientStatus(status.UNIMPLEMENTED, message), reason: "SERVER_TOO_OLD" }, false, []);
  }
}

function isTooOld(method: string, request: Request, response: Response): unknown {
  switch (method) {
    case "CreateAccounts":
    case "UpdateAccounts":
      return response.results.some(({ answer, knowsOwners }) => answer === "outcome" && !knowsOwners);
    case "GetTotals":
      return !response.knowsBooks;
    case "ListEntries":
      return request.newestFirst && !response.isNewestFirst;
    case "Subscribe":
      return (request.entries && !response.entries) || (request.owners?.length && !response.isFilteredByOwner);
    case "ListAccounts":
      return request.owners?.length && response.accounts.some(({ state }) => state && !state.account.owner);
    case "ListTransfers":
      return (
        (request.onlyRefusals && !response.hasOnlyRefusals) ||
        ((request.flags?.length || request.caller) && !response.isAuditSearch) ||
        (request.owners?.length && !response.isFilteredByOwner) ||
        (Object.keys(request.annotations ?? {}).length && response.transfers.some(({ annotationsVersion }) => annotationsVersion === 0))
      );
    default:
      return false;
  }
}
