package postingengine;

import java.math.BigDecimal;
import java.time.Instant;
import java.util.Map;
import java.util.UUID;
import postingengine.v1.ListTransfersRequest;
import postingengine.v1.TransferFlag;
import postingengine.v1.TransferKind;

/**
 * Selects transfers. It needs an account, a reference, metadata, annotations, a code, a flag, a caller, an owner or a
 * time range, and a transfer must pass every filter. A commit, release or reversal without a reference matches that of its original
 * transfer. Each method changes the query and returns it.
 */
public final class TransferQuery {
  final ListTransfersRequest.Builder request = ListTransfersRequest.newBuilder();
  String ledger;
  BigDecimal amountMin;
  BigDecimal amountMax;

  /** Selects the transfers with this account on either side. */
  public TransferQuery account(UUID account) {
    request.setAccount(Fields.id("account", account));
    return this;
  }

  /** Selects the transfers with this text reference. */
  public TransferQuery reference(String text) {
    request.setReferenceText(Fields.text("reference_text", text));
    return this;
  }

  /** Selects the transfers with this reference. */
  public TransferQuery reference(UUID key) {
    request.setReference(Fields.id("reference", key));
    return this;
  }

  /** Adds pairs that the metadata of the transfers must contain. */
  public TransferQuery metadata(Map<String, String> pairs) {
    request.putAllMetadata(Fields.metadata(pairs));
    return this;
  }

  /** Adds pairs that the current annotations of the transfers must contain. */
  public TransferQuery annotations(Map<String, String> pairs) {
    request.putAllAnnotations(Fields.metadata(pairs));
    return this;
  }

  /** Adds a flag, such as TRANSFER_FLAG_FORCE. A transfer must have at least one of the added flags. */
  public TransferQuery flag(TransferFlag flag) {
    request.addFlags(Fields.required("flags", flag));
    return this;
  }

  /** Selects the transfers that a caller such as "client/shop" sent, or may have sent if their caller is unknown. */
  public TransferQuery caller(String name) {
    request.setCaller(Fields.name("caller", name));
    return this;
  }

  /**
   * Adds an owner whose accounts the transfers may have on either side. A caller whose role covers only some owners gets
   * those by default, unless it names an account.
   */
  public TransferQuery owner(String owner) {
    request.addOwners(Fields.name("owners", owner));
    return this;
  }

  /** Selects the transfers in the ledger with this code. */
  public TransferQuery ledger(String code) {
    ledger = Fields.required("ledger", code);
    return this;
  }

  /** Adds a code that the transfers may have. */
  public TransferQuery code(int code) {
    request.addCodes(Fields.code(code));
    return this;
  }

  /** Adds a kind that the transfers may have. */
  public TransferQuery kind(TransferKind kind) {
    request.addKinds(kind);
    return this;
  }

  /** Sets the earliest booking time, inclusive. */
  public TransferQuery from(Instant time) {
    request.setFromTime(Fields.time("from_time", time));
    return this;
  }

  /** Sets the latest booking time, exclusive. */
  public TransferQuery to(Instant time) {
    request.setToTime(Fields.time("to_time", time));
    return this;
  }

  /** Sets inclusive bounds of the amount moved. Either may be null. The query must also name the ledger. */
  public TransferQuery amountBetween(BigDecimal min, BigDecimal max) {
    amountMin = min;
    amountMax = max;
    return this;
  }

  /** Includes refused transfers. */
  public TransferQuery withRefusals() {
    request.setWithRefusals(true);
    return this;
  }

  /** Selects only refused transfers, such as the declined payments of the account. */
  public TransferQuery onlyRefusals() {
    request.setOnlyRefusals(true);
    return this;
  }

  /** Selects only the open reservations of the account. */
  public TransferQuery openReservations() {
    request.setOpenHolds(true);
    return this;
  }

  /** Returns the newest transfers first. */
  public TransferQuery newestFirst() {
    request.setNewestFirst(true);
    return this;
  }

  /** Sets the number of transfers per request. The default is 1000. */
  public TransferQuery pageSize(int size) {
    request.setPageSize(size);
    return this;
  }
}
