package postingengine;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.stream.Collectors;
import postingengine.v1.GroupPosition;

/** The position in each group's journal from which an event stream resumes, by ascending group. */
record Cursor(List<GroupPosition> positions) {
  static final Cursor EMPTY = new Cursor(List.of());

  /** Parses the form that all clients share: GROUP:POSITION:TIME for each group, joined by commas. */
  static Cursor parse(String text) {
    List<GroupPosition> positions = new ArrayList<>();
    for (String entry : Fields.required("cursor", text).split(",", -1)) {
      String[] parts = entry.split(":");
      try {
        if (!entry.matches("[0-9]+:[0-9]+:[0-9]+")) {
          throw new NumberFormatException();
        }
        positions.add(position(Integer.parseInt(parts[0]), Long.parseLong(parts[1]), Long.parseLong(parts[2])));
      } catch (NumberFormatException error) {
        throw Fields.invalid("cursor", "must be the cursor of an event", text);
      }
    }
    return EMPTY.advancedTo(positions);
  }

  static GroupPosition position(int group, long position, long time) {
    return GroupPosition.newBuilder().setGroup(group).setPosition(position).setTime(time).build();
  }

  /** Returns a copy in which the given positions replace those of their groups. */
  Cursor advancedTo(List<GroupPosition> newer) {
    Map<Integer, GroupPosition> byGroup = new TreeMap<>();
    positions.forEach(position -> byGroup.put(position.getGroup(), position));
    newer.forEach(position -> byGroup.put(position.getGroup(), position));
    return new Cursor(List.copyOf(byGroup.values()));
  }

  @Override
  public String toString() {
    return positions.stream()
        .map(position -> position.getGroup() + ":" + position.getPosition() + ":" + position.getTime())
        .collect(Collectors.joining(","));
  }
}
