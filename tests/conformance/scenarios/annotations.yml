- name: annotations are set and removed, and move no money
  cases: [{payee: $alice}, {payee: $shop}]
  steps:
    - post: {transfer: [$pay, $bank, $payee, 12.00, {metadata: {order: "17"}}]}
    - {lookup: {id: $pay}, expect: {transfer: {annotations: {}, annotations_version: 0, redacted: false}}}
    - annotate: {id: $opened, original: $pay, set: {dispute: open, Prüfer 🧾: a=b & "c", note: ""}}
      expect: {id: $opened, outcome: APPLIED, version: 1}
      retry: true
    - lookup: {id: $pay}
      expect: {transfer: {annotations: {dispute: open, Prüfer 🧾: a=b & "c", note: ""}, annotations_version: 1}}
    - annotate: {id: $new, original: $pay, set: {dispute: won}, remove: [Prüfer 🧾, absent]}
    - search: {account: $payee}
      expect: {transfers: [{annotations: {dispute: won, note: ""}, annotations_version: 2, metadata: {order: "17"}}]}
    - annotate: {id: $new, original: $pay, remove: [dispute, note]}
    - {lookup: {id: $pay}, expect: {transfer: {annotations: {}, annotations_version: 3}}}
    - {post: {transfer: $pay}, replayed: true}
    - balances: {$payee: 12.00}

- name: a late retry of an annotation changes nothing, and a reused id is a conflict
  steps:
    - post: {transfer: [$pay, $bank, $shop, 1.00]}
    - post: {transfer: [$other, $shop, $alice, 1.00]}
    - annotate: &opened {id: $opened, original: $pay, set: {dispute: open}}
    - annotate: {id: $new, original: $pay, set: {dispute: won}}
    - {annotate: *opened, expect: {outcome: APPLIED, replayed: true, version: 1}}
    - {annotate: {id: $opened, original: $pay, set: {dispute: lost}}, outcome: ID_CONFLICT}
    - {annotate: {id: $opened, original: $other, set: {dispute: open}}, outcome: ID_CONFLICT}
    - {annotate: {id: $opened, original: $pay, redact: true}, outcome: ID_CONFLICT}
    - {lookup: {id: $pay}, expect: {transfer: {annotations: {dispute: won}, annotations_version: 2}}}
    - {lookup: {id: $other}, expect: {transfer: {annotations: {}, annotations_version: 0}}}

- name: an annotation with another expected version is refused permanently
  steps:
    - post: {transfer: [$pay, $bank, $shop, 1.00]}
    - annotate: &early {id: $early, original: $pay, set: {review: early}, expected_version: 1}
      outcome: VERSION_DIFFERS
    - annotate: {id: $new, original: $pay, set: {review: first}, expected_version: 0}
    - {annotate: {id: $new, original: $pay, set: {review: stale}, expected_version: 0}, outcome: VERSION_DIFFERS, retry: true}
    - {annotate: {id: $new, original: $pay, redact: true, expected_version: 0}, outcome: VERSION_DIFFERS}
    - {annotate: *early, outcome: VERSION_DIFFERS, replayed: true}
    - {lookup: {id: $pay}, expect: {transfer: {annotations: {review: first}, annotations_version: 1}}}

- name: an invalid annotation stores no outcome
  steps:
    - post: {transfer: [$pay, $bank, $shop, 1.00]}
    - {annotate: {id: $change, original: $pay}, expect: &invalid {error: invalid}}
    - {annotate: {id: $change, original: $pay, set: {a: b}, remove: [a]}, expect: *invalid}
    - {annotate: {id: $change, original: $pay, set: {a=b: c}}, expect: *invalid}
    - {annotate: {id: $change, original: [$unknown, $bank, $shop, 1.00], set: {a: b}}, expect: {error: failed}}
    - {annotation_history: {id: $unknown}, expect: {error: failed}}
    - annotate: {id: $change, original: $pay, set: {a: b}}

- name: a search finds the current annotations
  steps:
    - post: {transfer: [$first, $bank, $shop, 1.00]}
    - post: {transfer: [$second, $bank, $alice, 2.00]}
    - post: {transfer: [$new, $bank, $alice, 3.00, {metadata: {case: $case}}]}
    - annotate: {id: $new, original: $first, set: &open {case: $case, state: a=b & c}}
    - annotate: {id: $new, original: $second, set: *open}
    - {search: {annotations: *open}, expect: {transfers: [{id: $first, annotations: *open}, {id: $second}]}}
    - {search: {account: $alice, annotations: *open}, expect: {transfers: [{id: $second}]}}
    - annotate: {id: $new, original: $first, set: {state: won}}
    - {search: {annotations: *open}, expect: {transfers: [{id: $second}]}}
    - annotate: {id: $new, original: $second, remove: [case]}
    - {search: {annotations: {case: $case}}, expect: {transfers: [{id: $first}]}}

- name: the history lists the applied annotations with their callers
  steps:
    - post: {transfer: [$pay, $bank, $shop, 1.00]}
    - {annotation_history: {id: $pay}, expect: {changes: []}}
    - {annotate: {id: $opened, original: $pay, set: {dispute: open, queue: fraud}}, retry: true}
    - {annotate: {id: $new, original: $pay, set: {dispute: lost}, expected_version: 7}, outcome: VERSION_DIFFERS}
    - annotate: {id: $won, original: $pay, set: {dispute: won}, remove: [queue]}
    - annotation_history: {id: $pay}
      expect:
        changes:
          - {id: $opened, version: 1, set: {dispute: open, queue: fraud}, remove: [], redact: false, caller: ~127.}
          - {id: $won, version: 2, set: {dispute: won}, remove: [queue], redact: false, caller: ~127.}

- name: a redaction hides a transfer's texts from every read
  cases: [{payee: $alice}, {payee: $shop}]
  steps:
    - post: {transfer: [$pay, $bank, $payee, 5.00, {reference: order $bank, description: For Dana, metadata: &buyer {buyer: $dana}}]}
    - annotate: {id: $noted, original: $pay, set: &phone {phone: $dana}}
    - lookup: {id: $pay}
      expect: {transfer: &texts {description: For Dana, metadata: *buyer, redacted: false}}
    - {events: {account: $payee, count: 1}, expect: {events: [*texts]}}
    - {annotate: {id: $redaction, original: $pay, redact: true}, expect: {outcome: APPLIED, version: 2}, retry: true}
    - lookup: {id: $pay}
      expect: {transfer: &redacted {id: $pay, moved: 5.00, description: "", metadata: {}, annotations: {}, redacted: true}}
    - {search: {reference: order $bank}, expect: {transfers: [*redacted]}}
    - {search: {account: $payee}, expect: {transfers: [*redacted]}}
    - {search: {metadata: *buyer}, expect: {transfers: []}}
    - {search: {annotations: *phone}, expect: {transfers: []}}
    - {statement: {account: $payee}, expect: {entries: [{id: $pay, reference: order $bank, metadata: {}}]}}
    - {events: {account: $payee, count: 1}, expect: {events: [{id: $pay, description: "", metadata: {}, redacted: true}]}}
    - annotation_history: {id: $pay}
      expect: {changes: [{id: $noted, set: {}, redact: false}, {id: $redaction, version: 2, redact: true}]}
    - {annotate: {id: $new, original: $pay, set: *phone}, outcome: TRANSFER_REDACTED}
    - {post: {transfer: $pay}, replayed: true}
    - balances: {$payee: 5.00}

- name: annotations and redactions are events
  steps:
    - post: {transfer: [$pay, $bank, $alice, 1.00]}
    - annotate: {id: $opened, original: $pay, set: {dispute: open}, remove: [queue]}
    - events: {account: $alice, kind: ANNOTATE, count: 1}
      expect:
        events:
          - id: $opened
            kind: ANNOTATE
            original: $pay
            annotation: {id: $opened, version: 1, set: {dispute: open}, remove: [queue], caller: ~127.}
    - annotate: {id: $redaction, original: $pay, redact: true}
    - {events: {account: $alice, kind: REDACT, count: 1}, expect: {events: [{id: $redaction, kind: REDACT, original: $pay}]}}
    - {events: {account: $alice, kind: ANNOTATE, count: 1}, expect: {events: [{annotation: {set: {}, remove: []}}]}}
