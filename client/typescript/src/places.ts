// Positions from which an event stream resumes, and their text form, the cursor.

const CURSOR = /^[0-9]+:[0-9]+:[0-9]+(,[0-9]+:[0-9]+:[0-9]+)*$/;

/** For each group, the journal position of the next event and the booking time of the record before it. */
export type Places = ReadonlyMap<number, readonly [position: string, time: string]>;

/** The protobuf form of one group's position. */
export interface PlaceMessage {
  group: number;
  position: string;
  time: string;
}

/** Encodes positions as GroupPosition messages. */
export function placesMessage(places: Places): PlaceMessage[] {
  return [...places].map(([group, [position, time]]) => ({ group, position, time }));
}

/** Returns the positions in `before`, updated with those from a response. */
export function placesAfter(updates: readonly PlaceMessage[], before: Places = new Map()): Places {
  return new Map([...before, ...updates.map(({ group, position, time }) => [group, [position, time]] as const)]);
}

/** Formats positions as a cursor string. */
export function cursorOf(places: Places): string {
  const sorted = [...places].sort(([item], [other]) => item - other);
  return sorted.map(([group, [position, time]]) => `${group}:${position}:${time}`).join(",");
}

/** Parses a cursor string. Throws a TypeError if it is malformed. */
export function placesOf(cursor: string): Places {
  if (!CURSOR.test(cursor)) {
    throw new TypeError(`from is ${JSON.stringify(cursor)}; it must be the cursor of an event, or a Date`);
  }
  return new Map(
    cursor.split(",").map((item) => {
      const [group, position, time] = item.split(":") as [string, string, string];
      return [Number(group), [position, time]];
    }),
  );
}
