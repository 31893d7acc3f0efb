package postingengine;

import java.math.BigDecimal;
import java.util.Map;
import java.util.UUID;
import postingengine.v1.AccountStatus;
import postingengine.v1.ListAccountsRequest;

/** Selects accounts. An account must pass every filter. Each method changes the query and returns it. */
public final class AccountQuery {
  final ListAccountsRequest.Builder request = ListAccountsRequest.newBuilder();
  String ledger;
  BigDecimal balanceMin;
  BigDecimal balanceMax;

  /** Selects by name, ignoring case and accents. "zo*" matches a prefix, and "*lee" any word of a name. */
  public AccountQuery name(String name) {
    request.setName(Fields.text("name", name));
    return this;
  }

  /** Selects the accounts with this text reference. */
  public AccountQuery reference(String text) {
    request.setReferenceText(Fields.text("reference_text", text));
    return this;
  }

  /** Selects the accounts with this reference. */
  public AccountQuery reference(UUID key) {
    request.setReference(Fields.id("reference", key));
    return this;
  }

  /** Adds pairs that the metadata of the accounts must contain. */
  public AccountQuery metadata(Map<String, String> pairs) {
    request.putAllMetadata(Fields.metadata(pairs));
    return this;
  }

  /** Selects the accounts in the ledger with this code. */
  public AccountQuery ledger(String code) {
    ledger = Fields.required("ledger", code);
    return this;
  }

  /** Adds an owner that the accounts may have. */
  public AccountQuery owner(String owner) {
    request.addOwners(Fields.name("owners", owner));
    return this;
  }

  /** Adds a code that the accounts may have. */
  public AccountQuery code(int code) {
    request.addCodes(Fields.code(code));
    return this;
  }

  /** Adds a status that the accounts may have, such as ACCOUNT_STATUS_FROZEN. */
  public AccountQuery status(AccountStatus status) {
    request.addStatuses(Fields.required("statuses", status));
    return this;
  }

  /** Selects the accounts whose balance is past zero on the side that their balance rule limits. */
  public AccountQuery overdrawn() {
    request.setOverdrawn(true);
    return this;
  }

  /** Sets inclusive bounds of the balance. Either may be null or negative. The query must also name the ledger. */
  public AccountQuery balanceBetween(BigDecimal min, BigDecimal max) {
    balanceMin = min;
    balanceMax = max;
    return this;
  }

  /** Sets the number of accounts per request. The default is 1000. */
  public AccountQuery pageSize(int size) {
    request.setPageSize(size);
    return this;
  }
}
