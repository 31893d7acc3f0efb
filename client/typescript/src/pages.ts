// The pages of statements and searches.

import { refuse, whole } from "./checks.js";

/** Selects one page. */
export interface PageOptions {
  /** The `nextCursor` of an earlier page of the same query, from any process. The default is the first page. */
  cursor?: string | undefined;
  /** The most rows to return. The default is 1000. */
  size?: number;
}

/** One page of a statement or a search. Only the last page can be empty. */
export interface ResultPage<Row> {
  rows: Row[];
  /** The cursor of the next page, or "" on the last page. */
  nextCursor: string;
  /** Present only if the groups' times were too far apart for this read to show one point in time. */
  isUnordered?: true;
}

export type Pages<Row> = AsyncGenerator<ResultPage<Row>, void, undefined>;

/** The protobuf form of a ReadPoint. */
export type ReadPointMessage = { isUnordered: boolean } | null | undefined;

/** Returns the field `isUnordered` if any of the read points has that mark. */
export function markUnordered(...points: ReadPointMessage[]): { isUnordered?: true } {
  return points.some((point) => point?.isUnordered) ? { isUnordered: true } : {};
}

/** Encodes the fields of a request that select a page. */
export function pageMessage({ cursor = "", size, ...unknown }: PageOptions): object {
  refuse(unknown, "a page");
  return { pageToken: cursor, ...(size !== undefined && { pageSize: whole(size, "size", 8190) }) };
}

/** Returns the first page that has rows, or else an empty last page. */
export async function firstPage<Row>(pages: Pages<Row>): Promise<ResultPage<Row>> {
  for await (const page of pages) {
    if (page.rows.length > 0) {
      return page;
    }
  }
  return { rows: [], nextCursor: "" };
}

export async function* allRows<Row>(pages: Pages<Row>): AsyncGenerator<Row, void, undefined> {
  for await (const { rows } of pages) {
    yield* rows;
  }
}
