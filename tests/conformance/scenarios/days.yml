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

- name: the chart of accounts turns totals into financial statements
  steps:
    - set_chart:
        chart: [{code: 0, name: Assets, type: asset}, {code: 1, name: Bank, parent: 0}, {code: 2, name: Fees, type: income}]
      expect: &chart {chart: [{code: 0, type: asset}, {code: 1, name: Bank, type: asset, normal: debit, parent: 0}, {normal: credit}]}
    - {book_settings: {}, expect: *chart}
    - statements: {key: region}
      expect:
        assets: 16.00
        result: 16.00
        lines:
          - {code: 0, name: Assets, depth: 0, amount: 0.00, subtotal: 16.00}
          - {code: 1, name: Bank, depth: 1, amount: 16.00, subtotal: 16.00}
          - {code: 2, name: Fees, depth: 0, amount: 16.00, subtotal: 16.00}
        values: [{value: "", code: 1, balance: -16.00}, {value: "", code: 2, balance: 6.00}, {value: north, code: 2, balance: 10.00}]
    - {statements: {key: region, period: 2200-Q1}, expect: {assets: 16.00, earlier_result: 16.00, result: 0.00}}
    - {statements: {key: region, period: 2200-13}, expect: {error: invalid}}
    - {set_chart: {chart: [{code: 1, name: Bank, parent: 7}]}, expect: {error: invalid}}

- name: a period is locked and unlocked
  steps:
    - {lock_period: {date: "2021-03-31"}, expect: {locked_through: "2021-03-31"}}
    - {lock_period: {date: "2200-01-01"}, expect: {error: "~"}}
    - {unlock_period: {date: "2021-03-01"}, expect: {locked_through: "2021-02-28"}}
    - {book_settings: {}, expect: {locked_through: "2021-02-28"}}
