- name: events and entries keep their ids, and new ones do not get the ids of lost ones
  steps:
    - events: {account: $shop, count: 2}
      expect: {events: [{event_id: $old_event}, {event_id: $new_event}]}
    - entries: {sources: [$shop], count: 2}
      expect: {entries: [{event_id: $old_entry}, {event_id: $new_entry}]}
