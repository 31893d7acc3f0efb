# On the day `date`, an account with the code 1 paid 1.00 to each of 16 accounts with the code 2, in both groups.
- name: a closed day has one trial balance for all groups
  steps:
    - {close_day: {date: $date}, expect: {}, without: error}
    - {days: {}, expect: {closed: [$date]}}
    - day_report: {date: $date}
      expect:
        balanced: true
        lines: [{code: 1, debits: 16.00, credits: 0.00, closing: -16.00}, {code: 2, debits: 0.00, credits: 16.00, closing: 16.00}]
    - {close_day: {date: "2200-01-01"}, expect: {error: "~"}}
