# Lint and breaking-change rules of the public contract: `proto/contract.py check` runs them, offline.
version: v2
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore_only:
    # PostingService and PaymentService share the messages of PostPayments and GetPayment.
    RPC_REQUEST_RESPONSE_UNIQUE:
      - postingengine/v1/payment.proto
      - postingengine/v1/posting_service.proto
breaking:
  use:
    - FILE
  ignore_only:
    # AccountUpdate.frozen has gained presence since the baseline, which is compatible on the wire.
    FIELD_SAME_CARDINALITY:
      - postingengine/v1/account.proto
