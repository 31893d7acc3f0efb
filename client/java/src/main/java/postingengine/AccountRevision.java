package postingengine;

import java.time.Instant;
import java.util.List;
import postingengine.v1.AccountUpdate;

/**
 * One entry of an account's history: its creation, or an update that took effect.
 *
 * @param version the account's version after the request. The creation has version 1.
 * @param caller the caller's name, or a network address if the cluster is not secure. It is "" if unknown.
 * @param created the account as it was created, or null for an update
 * @param update the update as it was sent, or null for the creation. It is the gRPC message, in minor units, because
 *     other clients can change settings that {@link AccountChange} does not have.
 * @param controls the blocks and other controls that an update set
 * @param changedFields the names of the fields that an update changed as in the gRPC API, such as "debit_block"
 */
public record AccountRevision(
    long version,
    Instant changedAt,
    String caller,
    Account created,
    AccountUpdate update,
    ControlChanges controls,
    List<String> changedFields) {

  static AccountRevision decode(postingengine.v1.AccountChange change, Ledger ledger) {
    return new AccountRevision(
        Integer.toUnsignedLong(change.getVersion()),
        Fields.decodeTime(change.getTimestamp()),
        change.getAskedBy(),
        change.hasCreated() ? Account.decode(change.getCreated(), ledger) : null,
        change.hasUpdate() ? change.getUpdate() : null,
        ControlChanges.decode(change.getUpdate(), ledger),
        List.copyOf(change.getChangedFieldsList()));
  }
}
